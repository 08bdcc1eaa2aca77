/* Nodes that run under a wrapper command, such as `env` or `nohup`, or whose
 * log is redirected. Their ports are chosen in advance, so nothing here needs
 * to read their logs. */

#ifndef TEST_WRAPPED_H
#define TEST_WRAPPED_H

#include "harness.h"

#define NO_WRAPPER ""

/* Give a node a new client port and a new peer port for its next start. */
static inline void server_assign_ports(struct server *node) {
    node->port = port_reserve_pair();
    node->peer_port = node->port - 1;
    server_add_args(node, "-port %d -peerPort %d", node->port, node->peer_port);
}

/* Create a node whose command line begins with `wrapper`. */
static inline struct server *server_new_wrapped(const char *name,
                                                const char *wrapper) {
    struct server *node = server_new_command(name, wrapper);

    server_add_args(node, "%s -name %s -dataPath %s", sandbox.binary, name,
                    node->dir);
    server_assign_ports(node);
    return node;
}

/* Start a node and wait until /_ready returns 200. */
static inline void server_start_and_wait(struct server *node) {
    server_start(node);
    wait_until(request_status(node->port, "GET", "/_ready") == 200,
               2 * TIMEOUT_MS, "%s does not become ready", node->name);
}

/* Start a cluster whose founders are `nodes`, and wait until it is stable. Every
 * node also gets `flags`. */
static inline void servers_start_cluster(struct server **nodes, size_t count,
                                         const char *flags) {
    char founders[MAX_COMMAND];
    char *end = founders;

    for (size_t i = 0; i < count; i++)
        end += sprintf(end, "%s%s=http://127.0.0.1:%d", i > 0 ? "," : "",
                       nodes[i]->name, port_reserve_pair());
    for (size_t i = 0; i < count; i++) {
        server_add_args(nodes[i], "%s -initialCluster %s", flags, founders);
        server_start(nodes[i]);
    }
    for (size_t i = 0; i < count; i++) {
        wait_until(server_sees_stable_cluster(nodes[i], count), 2 * TIMEOUT_MS,
                   "%s does not see a stable cluster", nodes[i]->name);
        server_wait_sidecars(nodes[i]);
    }
}

/* Stop a cluster's nodes in the reverse order of their start. */
static inline void servers_stop_cluster(struct server **nodes, size_t count) {
    for (size_t i = count; i > 0; i--)
        server_stop(nodes[i - 1]);
}

/* Send a request and check that the response has the expected status. */
static inline void check_request(struct client *c, const char *method,
                                 const char *target, const char *body,
                                 int expected_status) {
    int status = client_request_text(c, method, target, body);

    check(status == expected_status, "%s %.60s: expected %d, got %d %s", method,
          target, expected_status, status, status > 0 ? c->body : "");
}

#endif
