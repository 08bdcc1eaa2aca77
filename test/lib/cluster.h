/*
 * A cluster of real nodes and real etcd processes, connected by network.h.
 *
 * Starting a cluster takes seconds, so the tests of a cmocka group share one.
 * Each test names one of the two setup functions at the end of this file, and
 * the group's teardown is cluster_teardown().
 */

#ifndef TEST_CLUSTER_H
#define TEST_CLUSTER_H

#include "harness.h"
#include "network.h"

#define CLUSTER_SECRET "open-sesame"
#define AUTHORIZATION  "Authorization: Bearer " CLUSTER_SECRET "\r\n"

/* Indexes into `nodes`. The nodes are named "node1", "node2" and so on. */
enum { NODE1, NODE2, NODE3, NODE4, NODE5 };

enum {
    INITIAL_NODES = 3,
    SAMPLE_KEYS = 20, /* Enough to reach partitions with different leaders. */
    STABLE_TIMEOUT_MS = 2 * TIMEOUT_MS
};

/* An entry is NULL until that node is created. */
static struct server *nodes[MAX_NODES];

/* ---- Nodes */

/* Create a node. The caller adds the flags that make it part of a cluster. */
static inline void node_create(int node) {
    char name[16];

    snprintf(name, sizeof name, "node%d", node + 1);
    struct server *server = server_new(name);
    server->port = port_reserve_pair();
    server->peer_port = server->port - 1;
    server_add_args(server, "-name %s -host %s -listen 127.0.0.1", name,
                    RELAY_HOST);
    server_add_args(server, "-port %d -peerPort %d", server->port,
                    server->peer_port);
    nodes[node] = server;
}

/* Start a node without waiting for it. */
static inline void node_start(int node) {
    relay_open(node, nodes[node]);
    server_start(nodes[node]);
}

static inline void node_kill(int node) {
    relay_close(node);
    server_kill(nodes[node]);
}

/* Shut a node down cleanly. It needs its relay to transfer leadership. */
static inline void node_stop(int node) {
    server_stop(nodes[node]);
    relay_close(node);
}

/* Return true between node_start() and node_kill() or node_stop(). */
static inline bool node_is_running(int node) {
    return relays[node].is_open;
}

/* ---- Data directories */

/* Run a shell script in a node's data directory. $backup names a directory that
 * the script may use for a copy. */
static inline void node_run_script(int node, const char *script) {
    const char *dir = nodes[node]->dir;
    struct command_result result;

    run_command(&result, "set -e; cd %s; backup=%s.backup; %s", dir, dir,
                script);
    check(result.exit_code == 0, "%s: %s", script, result.err);
}

static inline void node_erase_data(int node) {
    node_run_script(node, "rm -r ./*");
}

static inline void node_back_up_data(int node) {
    node_run_script(node, "cp -r . $backup");
}

static inline void node_restore_data(int node) {
    node_erase_data(node);
    node_run_script(node, "cp -r $backup/* .; rm -r $backup");
}

/* ---- Sample keys, from "/sample/0" upward */

/* Write or read every sample key through a node. Return false as soon as a
 * request fails or a read returns the wrong value. */
static inline bool sample_keys_request(int node, bool is_write,
                                       const char *query) {
    struct client c = client_make(nodes[node]->port);
    bool is_ok = true;

    for (int i = 0; i < SAMPLE_KEYS && is_ok; i++) {
        char target[64], value[32];

        snprintf(target, sizeof target, "/sample/%d%s", i, query);
        snprintf(value, sizeof value, "value %d", i);
        if (is_write) {
            int status = client_request_text(&c, "PUT", target, value);
            is_ok = status == 201 || status == 204;
        } else {
            int status = client_request_text(&c, "GET", target, NULL);
            is_ok = status == 200 && strcmp(c.body, value) == 0;
        }
    }
    client_free(&c);
    return is_ok;
}

static inline bool sample_keys_write(int node) {
    return sample_keys_request(node, true, "");
}

static inline bool sample_keys_read(int node) {
    return sample_keys_request(node, false, "");
}

static inline bool sample_keys_read_stale(int node) {
    return sample_keys_request(node, false, "?stale");
}

/* Send a request without a body on a new connection, and return the client
 * without waiting for the response. */
static inline struct client node_send_request(int node, const char *method,
                                              const char *target) {
    struct client c = client_make(nodes[node]->port);
    char request[MAX_PATH];

    snprintf(request, sizeof request, "%s %s HTTP/1.1\r\nHost: h\r\n\r\n",
             method, target);
    check(client_connect(&c), "cannot connect to %s", nodes[node]->name);
    check(client_send(&c, request, strlen(request)), "cannot send %s", request);
    return c;
}

/* ---- The cluster */

static inline size_t cluster_running_count(void) {
    size_t count = 0;

    for (int node = 0; node < MAX_NODES; node++) {
        if (node_is_running(node))
            count++;
    }
    return count;
}

/* Return true if every running node reports that all running nodes are ready
 * and that no partition is moving. */
static inline bool cluster_is_stable(void) {
    size_t running_count = cluster_running_count();

    for (int node = 0; node < MAX_NODES; node++) {
        if (!node_is_running(node))
            continue;
        if (!server_sees_stable_cluster(nodes[node], running_count))
            return false;
    }
    return true;
}

/* Wait until the cluster is ready for the next failure. */
static inline void cluster_wait_stable(void) {
    for (int node = 0; node < MAX_NODES; node++) {
        if (node_is_running(node))
            server_wait_ready(nodes[node]);
    }
    wait_until(cluster_is_stable(), STABLE_TIMEOUT_MS,
               "the cluster does not become stable");
    for (int node = 0; node < MAX_NODES && etcd == NULL; node++) {
        if (node_is_running(node))
            server_wait_sidecars(nodes[node]);
    }
}

/* A cmocka teardown function that discards the cluster. */
static inline int cluster_teardown(void **state) {
    for (int node = 0; node < MAX_NODES; node++) {
        relay_close(node);
        relays[node].server = NULL;
        nodes[node] = NULL;
    }
    return servers_teardown(state);
}

/* ---- Three nodes with etcd sidecars */

static char initial_cluster[256]; /* The value of -initialCluster. */
static int sidecar_client_ports[MAX_NODES];

/* Reserve ports for a node's sidecar. Return its entry for -initialCluster,
 * which is valid until the next call. */
static inline const char *sidecar_reserve_ports(int node) {
    static char entry[64];
    int peer_port = port_reserve_pair();

    sidecar_client_ports[node] = peer_port - 1;
    snprintf(entry, sizeof entry, "node%d=http://%s:%d", node + 1, RELAY_HOST,
             peer_port);
    return entry;
}

static inline void sidecar_cluster_create(void) {
    char *end = initial_cluster;

    for (int node = 0; node < INITIAL_NODES; node++)
        end += sprintf(end, "%s%s", node > 0 ? "," : "",
                       sidecar_reserve_ports(node));
    for (int node = 0; node < INITIAL_NODES; node++) {
        node_create(node);
        server_add_args(nodes[node], "-initialCluster %s", initial_cluster);
    }
}

/* Create a node that will join the cluster. With -join, the node would choose
 * its own etcd ports, and another test program might choose the same ones. */
static inline void sidecar_cluster_add(int node) {
    node_create(node);
    server_add_args(nodes[node], "-initialCluster %s,%s", initial_cluster,
                    sidecar_reserve_ports(node));
}

/* A cmocka setup function. Create the cluster, or else bring back the nodes
 * that the previous test left paused or stopped. */
static inline int sidecar_cluster_setup(void **state) {
    (void)state;
    if (nodes[NODE1] == NULL)
        sidecar_cluster_create();
    network_unblock();
    for (int node = 0; node < INITIAL_NODES; node++) {
        if (nodes[node]->pid > 0)
            server_resume(nodes[node]);
        else
            node_start(node);
    }
    cluster_wait_stable();
    return 0;
}

/* ---- Three nodes with an external etcd and a secret */

/* NODE2 and NODE3 have this address before the real one in their -etcd. */
#define UNREACHABLE_ETCD "nowhere.invalid:9"

static char secret_path[MAX_PATH];

static inline void secret_file_create(void) {
    static const char line[] = CLUSTER_SECRET "\n";

    snprintf(secret_path, sizeof secret_path, "%s/secret", sandbox.dir);
    bool is_written = file_write(secret_path, line, strlen(line));
    check(is_written, "cannot write %s", secret_path);
    int result = chmod(secret_path, S_IRUSR | S_IWUSR);
    check(result == 0, "cannot chmod %s: %s", secret_path, strerror(errno));
}

/* Start the cluster from three standalone nodes. NODE1 founds it and brings the
 * sample keys. The other two can join because they have stored nothing. */
static inline void external_etcd_cluster_create(void) {
    secret_file_create();
    for (int node = 0; node < INITIAL_NODES; node++) {
        node_create(node);
        server_add_args(nodes[node], "-secretFile %s", secret_path);
        node_start(node);
        server_wait_ready(nodes[node]);
        if (node == NODE1)
            check(sample_keys_write(node), "cannot write to a standalone node");
        node_stop(node);
    }

    etcd_start();
    server_add_args(nodes[NODE1], "-etcd %s", etcd_url);
    node_start(NODE1);
    server_wait_ready(nodes[NODE1]);
    for (int node = NODE2; node < INITIAL_NODES; node++) {
        server_add_args(nodes[node], "-etcd http://%s,%s", UNREACHABLE_ETCD,
                        etcd_url);
        node_start(node);
    }
    cluster_wait_stable();
}

/* A cmocka setup function that creates the cluster unless it exists. */
static inline int external_etcd_cluster_setup(void **state) {
    (void)state;
    if (nodes[NODE1] == NULL)
        external_etcd_cluster_create();
    return 0;
}

#endif
