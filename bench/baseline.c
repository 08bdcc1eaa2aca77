/*
 * baseline.c - A minimal server that `make bench` compares estoraje against.
 *
 * The benchmark divides estoraje's CPU time per request by this program's,
 * measured just before on the same workload. The ratio depends much less on the
 * machine's speed and load than either measurement does.
 *
 * This server makes only the system calls that any server needs if it keeps
 * values in files and waits in poll():
 *
 *   GET   poll, read the request, pread a record, writev the response
 *   PUT   poll, read the request, write it to a log, write the response
 *
 * It omits everything else that a real store does:
 *
 * - It has no HTTP parser. It recognizes the method by its first letter, and
 *   assumes that all requests with the same method on one connection have the
 *   same length.
 * - It has no index. A GET returns a random record, whatever was stored.
 * - It does not encode or checksum records. A PUT is logged as it arrived; the
 *   HTTP header is about as long as a record's header and key.
 * - It never syncs or compacts. The log is truncated when it exceeds 1 GiB. A
 *   shorter log would keep reusing the same pages, which a real store cannot.
 * - Its sockets are blocking, so one slow client would stall all the others.
 *
 * Each record gets its own write(). A store with many logs can rarely combine
 * writes, so the baseline does not either. Large values are transferred in
 * chunks that fit in the CPU cache.
 *
 * Usage: baseline PORT DIRECTORY KEYS VALUE_BYTES
 *
 * The server creates two files in DIRECTORY and unlinks them immediately, so it
 * leaves nothing behind. It runs until it is killed.
 */
#include <arpa/inet.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define CONNECTIONS_MAX     1024
#define RECORD_HEADER_BYTES 74 /* A typical record header and key. */
#define REQUEST_HEADER_MAX  4096
#define RESPONSE_HEADER_MAX 512
#define CHUNK_BYTES         ((size_t)256 << 10)
#define LOG_BYTES_MAX       ((size_t)1 << 30)
#define LISTENER            0 /* The listening socket's index in `fds`. */

enum method { METHOD_GET, METHOD_PUT, METHOD_COUNT };

struct connection {
    char *input;         /* Received data that has not been processed yet. */
    size_t input_bytes;  /* The amount of data in `input`. */
    size_t logged_bytes; /* How much of a large PUT is already in the log. */
    size_t request_bytes[METHOD_COUNT]; /* 0 until it has been measured. */
};

struct server {
    size_t key_count;
    size_t value_bytes;
    size_t input_capacity; /* The size of each connection's input buffer. */

    int data_fd; /* GET reads from this file of key_count records. */
    int log_fd;  /* PUT appends to this file. */
    size_t log_bytes;

    uint64_t random_state;
    char *record; /* A buffer for reading from the data file. */
    char get_response[RESPONSE_HEADER_MAX];
    char put_response[RESPONSE_HEADER_MAX];

    /* connections[i] belongs to fds[i]. */
    nfds_t fd_count;
    struct pollfd fds[CONNECTIONS_MAX + 1];
    struct connection connections[CONNECTIONS_MAX + 1];
};

/* ---------------------------------------------------------------- Utilities */

static void die(const char *operation) {
    perror(operation);
    exit(1);
}

static void *allocate_zeroed(size_t bytes) {
    void *memory = calloc(1, bytes);

    if (memory == NULL)
        die("calloc");
    return memory;
}

static size_t min_size(size_t a, size_t b) {
    return a < b ? a : b;
}

/* This is Knuth's MMIX linear congruential generator. Only its high bits are
 * returned, because the low bits are not very random. */
static uint64_t random_next(uint64_t *state) {
    *state = *state * 6364136223846793005u + 1442695040888963407u;
    return *state >> 33;
}

/* -------------------------------------------------------------------- Files */

static int file_create_unlinked(const char *directory) {
    char path[4096];

    snprintf(path, sizeof path, "%s/baseline-XXXXXX", directory);
    int fd = mkstemp(path);
    if (fd < 0)
        die(path);
    if (unlink(path) != 0)
        die(path);
    return fd;
}

static void file_write(int fd, const char *data, size_t bytes) {
    ssize_t written = write(fd, data, bytes);

    if (written != (ssize_t)bytes)
        die("write");
}

/* Create the log and the data file. Writing the records also brings them into
 * the page cache. */
static void server_create_files(struct server *server, const char *directory) {
    size_t record_bytes = RECORD_HEADER_BYTES + server->value_bytes;

    server->log_fd = file_create_unlinked(directory);
    server->data_fd = file_create_unlinked(directory);
    server->record = allocate_zeroed(record_bytes);
    memset(server->record, 'v', record_bytes);
    for (size_t i = 0; i < server->key_count; i++)
        file_write(server->data_fd, server->record, record_bytes);
}

static void log_append(struct server *server, const char *data, size_t bytes) {
    if (server->log_bytes > LOG_BYTES_MAX) {
        if (ftruncate(server->log_fd, 0) != 0)
            die("ftruncate");
        if (lseek(server->log_fd, 0, SEEK_SET) != 0)
            die("lseek");
        server->log_bytes = 0;
    }
    file_write(server->log_fd, data, bytes);
    server->log_bytes += bytes;
}

/* ----------------------------------------------------------------- Requests */

/* Prepare the response headers. They have the same fields as estoraje's, so
 * that both servers send the same number of bytes. */
static void server_format_responses(struct server *server) {
    time_t now = time(NULL);
    char common[128];

    strftime(common, sizeof common,
             "Date: %a, %d %b %Y %H:%M:%S GMT\r\n"
             "ETag: \"0123456789abcdef\"\r\n",
             gmtime(&now));
    snprintf(server->get_response, sizeof server->get_response,
             "HTTP/1.1 200 OK\r\n"
             "Content-Length: %zu\r\n"
             "Accept-Ranges: bytes\r\n"
             "Content-Type: application/octet-stream\r\n"
             "%s\r\n",
             server->value_bytes, common);
    snprintf(server->put_response, sizeof server->put_response,
             "HTTP/1.1 204 No Content\r\n%s\r\n", common);
}

/* Return the total length of the request that starts at `input`, including its
 * body, or 0 if its header is incomplete. */
static size_t request_measure(const char *input, size_t input_bytes) {
    static const char header_end[] = "\r\n\r\n";
    static const char length_field[] = "Content-Length: ";
    char header[REQUEST_HEADER_MAX + 1];
    size_t copied = min_size(input_bytes, REQUEST_HEADER_MAX);

    memcpy(header, input, copied);
    header[copied] = '\0';

    const char *end = strstr(header, header_end);
    if (end == NULL)
        return 0;
    size_t header_bytes = (size_t)(end - header) + strlen(header_end);

    const char *field = strstr(header, length_field);
    if (field == NULL || field > end)
        return header_bytes;
    return header_bytes + strtoul(field + strlen(length_field), NULL, 10);
}

/* Send the value of a random record. Return false if the client has
 * disconnected. */
static bool serve_get(struct server *server, int fd) {
    size_t record_bytes = RECORD_HEADER_BYTES + server->value_bytes;
    size_t key = random_next(&server->random_state) % server->key_count;

    for (size_t done = 0; done < record_bytes; done += CHUNK_BYTES) {
        size_t bytes = min_size(record_bytes - done, CHUNK_BYTES);
        off_t offset = (off_t)(key * record_bytes + done);
        ssize_t result = pread(server->data_fd, server->record, bytes, offset);
        if (result != (ssize_t)bytes)
            die("pread");

        /* In the first chunk, the HTTP header replaces the record's header. */
        bool is_first = done == 0;
        size_t header_bytes = is_first ? strlen(server->get_response) : 0;
        size_t skipped = is_first ? RECORD_HEADER_BYTES : 0;
        struct iovec output[2] = {
            {server->get_response, header_bytes},
            {server->record + skipped, bytes - skipped},
        };
        if (writev(fd, output, 2) <= 0)
            return false;
    }
    return true;
}

/* Log a PUT, or the last chunk of a large one, and acknowledge it. Return false
 * if the client has disconnected. */
static bool serve_put(struct server *server, int fd, const char *request,
                      size_t bytes) {
    log_append(server, request, bytes);
    return write(fd, server->put_response, strlen(server->put_response)) > 0;
}

/* -------------------------------------------------------------- Connections */

/* Serve all complete requests in the input buffer and remove them from it.
 * Return false if the client has disconnected. */
static bool connection_serve(struct server *server, struct connection *conn,
                             int fd) {
    size_t consumed = 0;

    while (consumed < conn->input_bytes) {
        const char *request = conn->input + consumed;
        size_t available = conn->input_bytes - consumed;
        bool is_put = conn->logged_bytes > 0 || request[0] == 'P';
        enum method method = is_put ? METHOD_PUT : METHOD_GET;

        if (conn->request_bytes[method] == 0)
            conn->request_bytes[method] = request_measure(request, available);
        size_t needed = conn->request_bytes[method] - conn->logged_bytes;
        if (needed == 0 || needed > available)
            break;

        bool is_connected = is_put ? serve_put(server, fd, request, needed)
                                   : serve_get(server, fd);
        if (!is_connected)
            return false;
        conn->logged_bytes = 0;
        consumed += needed;
    }
    conn->input_bytes -= consumed;
    if (consumed > 0 && conn->input_bytes > 0)
        memmove(conn->input, conn->input + consumed, conn->input_bytes);
    return true;
}

/* Read once and process the input. Return false if the client has
 * disconnected. */
static bool connection_read(struct server *server, nfds_t index) {
    struct connection *conn = &server->connections[index];
    int fd = server->fds[index].fd;
    size_t space = server->input_capacity - conn->input_bytes;

    ssize_t received = read(fd, conn->input + conn->input_bytes, space);
    if (received <= 0)
        return false;
    conn->input_bytes += (size_t)received;
    if (!connection_serve(server, conn, fd))
        return false;

    /* If the buffer is still full, it holds one chunk of a large PUT. */
    if (conn->input_bytes == server->input_capacity) {
        log_append(server, conn->input, conn->input_bytes);
        conn->logged_bytes += conn->input_bytes;
        conn->input_bytes = 0;
    }
    return true;
}

static void connection_accept(struct server *server) {
    const int enable = 1;

    int fd = accept(server->fds[LISTENER].fd, NULL, NULL);
    if (fd < 0)
        return;
    if (server->fd_count > CONNECTIONS_MAX) {
        close(fd);
        return;
    }
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &enable, sizeof enable);

    nfds_t index = server->fd_count++;
    server->fds[index] = (struct pollfd){.fd = fd, .events = POLLIN};
    server->connections[index] =
        (struct connection){.input = allocate_zeroed(server->input_capacity)};
}

/* Close a connection and move the last connection to its index. */
static void connection_close(struct server *server, nfds_t index) {
    close(server->fds[index].fd);
    free(server->connections[index].input);
    server->fd_count--;
    server->fds[index] = server->fds[server->fd_count];
    server->connections[index] = server->connections[server->fd_count];
}

/* --------------------------------------------------------------- Event loop */

static void server_listen(struct server *server, uint16_t port) {
    const int enable = 1;
    struct sockaddr_in address = {
        .sin_family = AF_INET,
        .sin_port = htons(port),
        .sin_addr.s_addr = htonl(INADDR_LOOPBACK),
    };
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &enable, sizeof enable);
    if (bind(fd, (struct sockaddr *)&address, sizeof address) != 0)
        die("bind");
    if (listen(fd, CONNECTIONS_MAX) != 0)
        die("listen");
    server->fds[LISTENER] = (struct pollfd){.fd = fd, .events = POLLIN};
    server->fd_count = 1;
}

static void server_poll(struct server *server) {
    if (poll(server->fds, server->fd_count, -1) < 0)
        die("poll");

    /* Iterate backward, so that connection_close() only moves connections that
     * have already been visited. */
    for (nfds_t i = server->fd_count - 1; i > LISTENER; i--) {
        if (server->fds[i].revents == 0)
            continue;
        bool is_connected = connection_read(server, i);
        if (!is_connected)
            connection_close(server, i);
    }
    if (server->fds[LISTENER].revents != 0)
        connection_accept(server);
}

static void exit_with_usage(void) {
    fprintf(stderr, "Usage: baseline PORT DIRECTORY KEYS VALUE_BYTES\n");
    exit(2);
}

int main(int argc, char **argv) {
    static struct server server;

    if (argc != 5)
        exit_with_usage();
    uint16_t port = (uint16_t)atoi(argv[1]);
    const char *directory = argv[2];
    server.key_count = strtoul(argv[3], NULL, 10);
    server.value_bytes = strtoul(argv[4], NULL, 10);
    if (server.key_count == 0 || server.value_bytes == 0)
        exit_with_usage();
    server.input_capacity =
        REQUEST_HEADER_MAX + min_size(server.value_bytes, CHUNK_BYTES);

    signal(SIGPIPE, SIG_IGN);
    server_format_responses(&server);
    server_create_files(&server, directory);
    server_listen(&server, port);
    for (;;)
        server_poll(&server);
}
