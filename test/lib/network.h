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

/* A relay has held back data since the latest network_block(). */
static atomic_bool has_blocked_traffic;

static inline unsigned node_bit(int node) {
    return 1u << node;
}

static inline void network_block(int a, int b) {
    has_blocked_traffic = false;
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
    char path[64], wanted[64];
    bool is_found = false;

    snprintf(path, sizeof path, "/proc/%d/fd", (int)pid);
    snprintf(wanted, sizeof wanted, "socket:[%lu]", inode);
    DIR *fds = opendir(path);
    if (fds == NULL)
        return false;
    while (!is_found) {
        const struct dirent *entry = readdir(fds);
        char target[64] = "";

        if (entry == NULL)
            break;
        ssize_t len =
            readlinkat(dirfd(fds), entry->d_name, target, sizeof target - 1);
        is_found = len > 0 && strcmp(target, wanted) == 0;
    }
    closedir(fds);
    return is_found;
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

/* ---- Relaying a connection */

/* A connection that a relay has accepted on behalf of a node. */
struct relayed_connection {
    int fd;
    int peer_port;
    atomic_uint nodes; /* Its destination, and its origin once that is known. */
    atomic_bool has_ended;
};

/* One direction of a connection. Each has a thread of its own. */
struct stream {
    struct relayed_connection *connection;
    int from_fd, to_fd;
    pthread_t thread;
};

/* Copy bytes until either side closes, and then shut down both sides. */
static inline void *stream_main(void *arg) {
    const struct stream *stream = arg;
    struct client destination = {.fd = stream->to_fd};
    char bytes[READ_BYTES];

    for (;;) {
        ssize_t len = recv(stream->from_fd, bytes, sizeof bytes, 0);
        while (blocked_pair == stream->connection->nodes) {
            has_blocked_traffic = true;
            sleep_ms(POLL_INTERVAL_MS);
        }
        if (len <= 0)
            break;
        if (!client_send(&destination, bytes, (size_t)len))
            break;
    }
    shutdown(stream->from_fd, SHUT_RDWR);
    shutdown(stream->to_fd, SHUT_RDWR);
    stream->connection->has_ended = true;
    return NULL;
}

static inline void stream_start(struct stream *stream) {
    if (pthread_create(&stream->thread, NULL, stream_main, stream) != 0)
        abort();
}

static inline bool
connection_may_be_blocked(const struct relayed_connection *connection) {
    return (blocked_pair & connection->nodes) != 0;
}

/* Finding a connection's origin is expensive on a machine with many sockets, so
 * put it off until a block involves the destination. An open connection thus
 * stops a moment after network_block(). */
static inline void
connection_identify_when_needed(struct relayed_connection *connection) {
    enum { CHECK_INTERVAL_MS = 20 };

    while (!connection_may_be_blocked(connection)) {
        if (connection->has_ended)
            return;
        sleep_ms(CHECK_INTERVAL_MS);
    }
    connection->nodes |= connection_origin(connection->fd);
}

/* Copy in both directions until the connection ends. */
static inline void relay_traffic(struct relayed_connection *connection,
                                 int upstream_fd) {
    struct stream inbound = {.connection = connection,
                             .from_fd = connection->fd,
                             .to_fd = upstream_fd};
    struct stream outbound = {.connection = connection,
                              .from_fd = upstream_fd,
                              .to_fd = connection->fd};
    bool opened_during_block = connection_may_be_blocked(connection);

    if (opened_during_block)
        connection->nodes |= connection_origin(connection->fd);
    stream_start(&inbound);
    stream_start(&outbound);
    if (!opened_during_block)
        connection_identify_when_needed(connection);
    pthread_join(inbound.thread, NULL);
    pthread_join(outbound.thread, NULL);
}

static inline void *relay_connection_main(void *arg) {
    struct relayed_connection *connection = arg;
    struct client upstream = client_make(connection->peer_port);

    upstream.timeout_ms = 0; /* An idle connection stays open. */
    if (client_connect(&upstream))
        relay_traffic(connection, upstream.fd);
    client_free(&upstream);
    close(connection->fd);
    free(connection);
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
        atomic_init(&accepted->has_ended, false);
        atomic_init(&accepted->nodes, node_bit((int)(relay - relays)));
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
