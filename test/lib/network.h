/*
 * A network between nodes that a test can break without any privilege.
 *
 * Each node listens on 127.0.0.1 but advertises RELAY_HOST. A relay in the test
 * program listens there, on the node's peer port, and copies bytes in both
 * directions. To block the link between two nodes, the relays stop copying on
 * the connections between them. Nothing is lost or reset: the data arrives
 * late, as it does with TCP when packets are dropped for a while.
 *
 * Nodes are identified by their index, and sets of nodes are bit masks.
 */

#ifndef TEST_NETWORK_H
#define TEST_NETWORK_H

#include <pthread.h>
#include <stdatomic.h>

#include "harness.h"

#define RELAY_HOST "127.0.0.2"

enum { MAX_NODES = 5 };

static struct relay {
    const struct server *server; /* NULL until the relay is first opened. */
    bool is_open;
    int listener;
    pthread_t thread;
} relays[MAX_NODES];

/* The two nodes that cannot reach each other, or 0. */
static atomic_uint blocked_pair;

static inline unsigned node_bit(int node) {
    return 1u << node;
}

static inline void network_block(int a, int b) {
    blocked_pair = node_bit(a) | node_bit(b);
}

static inline void network_unblock(void) {
    blocked_pair = 0;
}

/* ---- Finding the node that opened a connection */

/* Return the inode of the socket at the other end of a local TCP connection, or
 * 0 if that socket is gone. */
static inline unsigned long remote_socket_inode(int fd) {
    struct sockaddr_in local = {0}, remote = {0};
    socklen_t local_len = sizeof local, remote_len = sizeof remote;
    unsigned long inode = 0;
    char addresses[64];
    size_t len;

    getsockname(fd, (struct sockaddr *)&local, &local_len);
    getpeername(fd, (struct sockaddr *)&remote, &remote_len);
    snprintf(addresses, sizeof addresses, " %08X:%04X %08X:%04X ",
             remote.sin_addr.s_addr, ntohs(remote.sin_port),
             local.sin_addr.s_addr, ntohs(local.sin_port));

    /* The inode is the ninth column, counting from the addresses. */
    char *table = file_read("/proc/net/tcp", &len);
    const char *row = table != NULL ? strstr(table, addresses) : NULL;
    if (row != NULL)
        sscanf(row, "%*s %*s %*s %*s %*s %*s %*s %*s %lu", &inode);
    free(table);
    return inode;
}

static inline bool process_has_socket(pid_t pid, unsigned long inode) {
    enum { MAX_FD = 256 };
    char wanted[64];

    snprintf(wanted, sizeof wanted, "socket:[%lu]", inode);
    for (int fd = 0; fd < MAX_FD; fd++) {
        char path[64];
        char target[64] = "";

        snprintf(path, sizeof path, "/proc/%d/fd/%d", (int)pid, fd);
        ssize_t len = readlink(path, target, sizeof target - 1);
        if (len > 0 && strcmp(target, wanted) == 0)
            return true;
    }
    return false;
}

/* Return the bit of the node that opened a connection, or 0 if none did. */
static inline unsigned connection_origin(int fd) {
    unsigned long inode = remote_socket_inode(fd);

    for (int node = 0; node < MAX_NODES; node++) {
        const struct server *server = relays[node].server;
        if (server != NULL && process_has_socket(server->pid, inode))
            return node_bit(node);
    }
    return 0;
}

/* ---- Relaying a connection. Each direction has a thread of its own. */

struct stream {
    int from_fd, to_fd;
    unsigned nodes; /* The nodes at its two ends. */
};

static inline void wait_while_blocked(unsigned nodes) {
    while (blocked_pair == nodes)
        sleep_ms(POLL_INTERVAL_MS);
}

/* Copy bytes until either side closes, and then shut down both sides. */
static inline void *stream_copy(void *arg) {
    const struct stream *stream = arg;
    struct client destination = {.fd = stream->to_fd};
    char bytes[READ_BYTES];

    for (;;) {
        ssize_t len = recv(stream->from_fd, bytes, sizeof bytes, 0);
        wait_while_blocked(stream->nodes);
        if (len <= 0)
            break;
        if (!client_send(&destination, bytes, (size_t)len))
            break;
    }
    shutdown(stream->from_fd, SHUT_RDWR);
    shutdown(stream->to_fd, SHUT_RDWR);
    return NULL;
}

/* A connection that a relay has accepted on behalf of a node. */
struct relayed_connection {
    int fd;
    int node;
    int peer_port;
};

static inline void *relay_connection_main(void *arg) {
    struct relayed_connection *accepted = arg;
    unsigned nodes = node_bit(accepted->node) | connection_origin(accepted->fd);
    struct client upstream = client_make(accepted->peer_port);

    upstream.timeout_ms = 0; /* An idle connection stays open. */
    wait_while_blocked(nodes);
    if (client_connect(&upstream)) {
        struct stream inbound = {accepted->fd, upstream.fd, nodes};
        struct stream outbound = {upstream.fd, accepted->fd, nodes};
        pthread_t thread;

        if (pthread_create(&thread, NULL, stream_copy, &outbound) != 0)
            abort();
        stream_copy(&inbound);
        pthread_join(thread, NULL);
    }
    client_free(&upstream);
    close(accepted->fd);
    free(accepted);
    return NULL;
}

/* ---- Relays */

/* Accept connections until the listener is shut down. */
static inline void *relay_main(void *arg) {
    const struct relay *relay = arg;
    int enable = 1;

    for (;;) {
        int fd = accept(relay->listener, NULL, NULL);
        if (fd < 0)
            return NULL;
        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &enable, sizeof enable);

        struct relayed_connection *accepted =
            realloc_or_abort(NULL, sizeof *accepted);
        accepted->fd = fd;
        accepted->node = (int)(relay - relays);
        accepted->peer_port = relay->server->peer_port;

        pthread_t thread;
        if (pthread_create(&thread, NULL, relay_connection_main, accepted) != 0)
            abort();
        pthread_detach(thread);
    }
}

/* Start relaying connections to a node, unless that is already happening. */
static inline void relay_open(int node, const struct server *server) {
    struct relay *relay = &relays[node];
    struct sockaddr_in address = loopback_address(server->peer_port);
    int enable = 1;

    if (relay->is_open)
        return;
    inet_pton(AF_INET, RELAY_HOST, &address.sin_addr);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &enable, sizeof enable);
    int result = bind(fd, (struct sockaddr *)&address, sizeof address);
    check(result == 0, "cannot bind a relay: %s", strerror(errno));
    result = listen(fd, SOMAXCONN);
    check(result == 0, "cannot listen: %s", strerror(errno));

    relay->server = server;
    relay->listener = fd;
    int error = pthread_create(&relay->thread, NULL, relay_main, relay);
    check(error == 0, "cannot create a thread: %s", strerror(error));
    relay->is_open = true;
}

/* Refuse new connections to a node, as the kernel does when a process is gone.
 * Do nothing if the relay is not open. */
static inline void relay_close(int node) {
    struct relay *relay = &relays[node];

    if (!relay->is_open)
        return;
    shutdown(relay->listener, SHUT_RDWR);
    pthread_join(relay->thread, NULL);
    close(relay->listener);
    relay->is_open = false;
}

#endif
