/*
 * baseline.c - The minimal server that `make bench` compares estoraje with.
 *
 * It makes only the system calls that any server needs if it keeps values in
 * files and waits in poll():
 *
 *   GET   poll, read the request, pread a record, writev the response
 *   PUT   poll, read the request, write it to a log, write the response
 *
 * It has no parser, index or checksums, and it never syncs. A GET returns a
 * random record, and a PUT is logged as it arrived. Each read() must return
 * exactly one request, which holds for small requests from wrk over loopback.
 *
 * Usage: baseline DIRECTORY
 */
#define _XOPEN_SOURCE 700

#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#define PORT         21000
#define KEYS         10000
#define FDS_MAX      1024
#define VALUE_BYTES  1024
#define RECORD_BYTES (48 + VALUE_BYTES) /* A header and a key come first. */

/* The responses have the same headers as estoraje's. */
#define ETAG "ETag: \"0123456789abcdef01234567\"\r\n"
static char put_response[] = "HTTP/1.1 204 No Content\r\n" ETAG "\r\n";
static char get_response[] =
    "HTTP/1.1 200 OK\r\n" ETAG "Content-Type: application/octet-stream\r\n"
    "Content-Length: 1024\r\n\r\n";

static int data_fd; /* GET reads from this file of KEYS records. */
static int log_fd;  /* PUT appends to this file. */
static char record[RECORD_BYTES];

/* Return the result of a system call, or exit if the call has failed. */
static int must(ssize_t result) {
    if (result < 0) {
        perror("baseline");
        exit(1);
    }
    return (int)result;
}

/* Serve one request. Return false if the client has disconnected. */
static bool serve(int fd) {
    char request[4 * VALUE_BYTES];
    ssize_t request_bytes = read(fd, request, sizeof request);

    if (request_bytes <= 0)
        return false;
    if (request[0] == 'P') {
        must(write(log_fd, request, (size_t)request_bytes));
        return write(fd, put_response, sizeof put_response - 1) > 0;
    }

    off_t offset = random() % KEYS * RECORD_BYTES;
    struct iovec response[] = {
        {get_response, sizeof get_response - 1},
        {record + RECORD_BYTES - VALUE_BYTES, VALUE_BYTES},
    };
    must(pread(data_fd, record, RECORD_BYTES, offset));
    return writev(fd, response, 2) > 0;
}

/* Return a listening socket. Its connections inherit TCP_NODELAY. */
static int listen_on_port(void) {
    struct sockaddr_in address = {.sin_family = AF_INET,
                                  .sin_port = htons(PORT),
                                  .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int fd = must(socket(AF_INET, SOCK_STREAM, 0));

    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    must(bind(fd, (struct sockaddr *)&address, sizeof address));
    must(listen(fd, FDS_MAX));
    return fd;
}

int main(int argc, char **argv) {
    struct pollfd fds[FDS_MAX] = {{listen_on_port(), POLLIN, 0}};
    nfds_t count = 1;

    signal(SIGPIPE, SIG_IGN);
    must(chdir(argv[argc - 1]));
    log_fd = must(open("puts", O_WRONLY | O_CREAT, 0666));
    data_fd = must(open("records", O_RDWR | O_CREAT, 0666));
    for (int i = 0; i < KEYS; i++)
        must(write(data_fd, record, RECORD_BYTES));

    for (;;) {
        must(poll(fds, count, -1));

        /* We go backward, because the last connection fills any gap. */
        for (nfds_t i = count - 1; i > 0; i--) {
            bool is_connected = fds[i].revents == 0 || serve(fds[i].fd);
            if (!is_connected) {
                close(fds[i].fd);
                fds[i] = fds[--count];
            }
        }
        if (fds[0].revents != 0 && count < FDS_MAX) {
            int fd = must(accept(fds[0].fd, NULL, NULL));
            fds[count++] = (struct pollfd){fd, POLLIN, 0};
        }
    }
}
