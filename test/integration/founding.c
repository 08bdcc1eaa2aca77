/* How a cluster with sidecars begins, what a member needs in order to restart,
 * and what a sidecar exposes. */

#include "../lib/wrapped.h"

enum { EXIT_USAGE = 2 };

/* ---- Helpers */

static struct server *node_new(const char *name) {
    struct server *node = server_new_wrapped(name, NO_WRAPPER);

    server_add_args(node, "-partitions 4");
    return node;
}

/* Create node a, which will found a cluster by itself. */
static struct server *founder_new(int etcd_peer_port) {
    struct server *node = node_new("a");

    server_add_args(node, "-initialCluster a=http://127.0.0.1:%d",
                    etcd_peer_port);
    return node;
}

/* Run a script that must succeed. $dir is the node's data directory. */
static void node_run_script(const struct server *node, const char *script) {
    struct command_result result;

    run_command(&result, "set -e; dir=%s; %s", node->dir, script);
    check(result.exit_code == 0, "%s: %s", script, result.err);
}

static void check_node_exits(struct server *node, int code, const char *text) {
    server_start(node);
    int exit_code = process_wait(node->pid, TIMEOUT_MS);
    check(exit_code == code, "%s: exit code %d", node->name, exit_code);
    node->pid = 0;
    check(server_has_logged(node, text), "%s did not say %s", node->name, text);
}

/* Send a request to an etcd with curl, and return the response. */
static const char *etcd_curl(int port, const char *path, const char *options) {
    struct command_result curl;

    run_command(&curl, "curl -si -m 5 --noproxy '*' %s 127.0.0.1:%d%s", options,
                port, path);
    return curl.out;
}

#define NO_HOST   "--http1.0 -H Host: "
#define READ_VIEW "-d '{\"key\":\"ZXN0b3JhamUvdmlldw==\"}' "

/* ---- Founding */

static void test_cluster_waits_for_every_listed_node(void **state) {
    struct server *nodes[] = {node_new("a"), node_new("b"), node_new("other")};
    int port_a = port_reserve_pair(), port_b = port_reserve_pair();

    (void)state;
    for (int i = 0; i < 2; i++)
        server_add_args(
            nodes[i],
            "-initialCluster a=http://127.0.0.1:%d,b=http://127.0.0.1:%d",
            port_a, port_b);
    server_add_args(nodes[2], "-join http://127.0.0.1:%d", nodes[0]->port);
    server_start(nodes[0]);
    server_start(nodes[2]);

    /* A node that is not listed does not make up for one that is. */
    server_wait_log(nodes[0], "other is Ready");
    for (int i = 0; i < 3; i += 2) {
        server_wait_response(nodes[i], "/key", 503, "waiting for", TIMEOUT_MS);
        assert_int_equal(request_status(nodes[i]->port, "GET", "/key?stale"),
                         503);
    }
    server_start_and_wait(nodes[1]);
    server_wait_response(nodes[2], "/key", 404, "", TIMEOUT_MS);
}

/* Node b gets into the view through etcd, but can never become a replica. */
static void test_cluster_waits_until_it_has_its_replicas(void **state) {
    struct server *nodes[] = {node_new("a"), node_new("b")};
    int port_a = port_reserve_pair(), port_b = port_reserve_pair();

    (void)state;
    node_run_script(nodes[0], "echo word >$dir.secret");
    server_add_args(nodes[0], "-secretFile %s.secret", nodes[0]->dir);
    for (int i = 0; i < 2; i++) {
        server_add_args(
            nodes[i],
            "-initialCluster a=http://127.0.0.1:%d,b=http://127.0.0.1:%d",
            port_a, port_b);
        server_start(nodes[i]);
    }
    server_wait_log(nodes[0], "node b is unreachable");
    assert_int_equal(request_status(nodes[0]->port, "DELETE", "/key"), 503);
}

/* A port scanner or a health check is not a node. */
static void test_noise_on_the_peer_port_does_not_stop_founding(void **state) {
    static const char zeros[40];
    struct server *node = founder_new(port_reserve_pair());
    struct client noise = client_make(node->peer_port);

    (void)state;
    server_start(node);
    wait_until(client_connect(&noise), TIMEOUT_MS, "the peer port is closed");
    assert_true(client_send(&noise, zeros, sizeof zeros));
    server_wait_ready(node);
    client_free(&noise);
}

static void test_files_that_are_not_ours_are_left_alone(void **state) {
    struct server *node = founder_new(port_reserve_pair());

    (void)state;
    node_run_script(node, "mkdir -p $dir/etcd $dir/etcd-1; cd $dir; "
                          "echo mine | tee etcd/file etcd-1/file tmp");
    server_start_and_wait(node);
    server_stop(node);
    server_start_and_wait(node);
    node_run_script(node, "cd $dir; for file in etcd/file etcd-1/file tmp;"
                          " do grep -qx mine $file; done");
}

/* ---- Another program on the sidecar's ports */

static void check_etcd_has_no_view(void) {
    const char *response = etcd_curl(etcd->port, "/v3/kv/range", READ_VIEW);

    check(strstr(response, "revision") != NULL, "%s", response);
    check(strstr(response, "kvs") == NULL, "etcd was used: %s", response);
}

static void test_founder_does_not_use_a_strangers_etcd(void **state) {
    (void)state;
    etcd_start();
    check_node_exits(founder_new(etcd->peer_port), EXIT_FAILURE, "in use");
    check_etcd_has_no_view();
}

/* The forced view is a seal, which makes the node look for an empty etcd. */
static void test_member_waits_until_its_etcd_ports_are_free(void **state) {
    (void)state;
    etcd_create();
    struct server *node = founder_new(etcd->peer_port);
    server_start_and_wait(node);
    server_stop(node);
    wait_until(request_status(etcd->peer_port, "GET", "/") == RESPONSE_FAILED &&
                   !sidecar_is_healthy(etcd->port),
               TIMEOUT_MS, "the sidecar is still running");

    etcd_start();
    server_start(node);
    server_wait_response(node, "/_ready", 503, "in use", TIMEOUT_MS);
    assert_int_equal(request_status(node->port, "DELETE", "/_etcd?force"), 202);
    assert_int_equal(request_status(node->port, "DELETE", "/_etcd?force"), 409);
    server_wait_response(node, "/_ready", 503, "in use", TIMEOUT_MS);
    check_etcd_has_no_view();

    server_kill(etcd);
    server_wait_ready(node);
}

/* ---- Restarting */

/* Return a node with the directory of `member`, and no cluster flags. */
static struct server *restarted_new(const struct server *member,
                                    const char *name) {
    struct server *node = node_new(name);

    server_add_args(node, "-dataPath %s", member->dir);
    return node;
}

static void test_member_restarts_with_its_name_alone(void **state) {
    int etcd_peer_port = port_reserve_pair();
    struct server *member = founder_new(etcd_peer_port);

    (void)state;
    server_start_and_wait(member);
    assert_int_equal(request_status(member->port, "PUT", "/key"), 201);
    server_stop(member);

    struct server *renamed = restarted_new(member, "node1");
    server_add_args(renamed, "-join http://127.0.0.1:%d", member->port);
    check_node_exits(renamed, EXIT_USAGE, "-name a");
    struct server *external = restarted_new(member, "a");
    server_add_args(external, "-etcd http://127.0.0.1:%d", etcd_peer_port - 1);
    check_node_exits(external, EXIT_USAGE, "omit -etcd");

    struct server *restarted = restarted_new(member, "a");
    server_start_and_wait(restarted);
    assert_int_equal(request_status(restarted->port, "GET", "/key"), 200);
    assert_true(sidecar_is_healthy(etcd_peer_port - 1));
}

static void test_node_without_the_etcd_program_cannot_join(void **state) {
    struct server *node = server_new_wrapped("b", "env PATH=/nonexistent");

    (void)state;
    server_add_args(node, "-join http://127.0.0.1:%d", port_reserve_pair());
    check_node_exits(node, EXIT_FAILURE, "cannot find etcd");
}

/* ---- The sidecar */

/* Return the number that follows `marker` in a response from the sidecar. */
static long sidecar_number(int port, const char *path, const char *options,
                           const char *marker) {
    const char *response = etcd_curl(port, path, options);

    check(strstr(response, marker) != NULL, "no %s in %s", marker, response);
    return (long)number_after(response, marker);
}

static long sidecar_log_length(int port) {
    return sidecar_number(port, "/v3/maintenance/status", NO_HOST "-d {}",
                          "\"raftIndex\":\"");
}

static long sidecar_transaction_count(int port) {
    return sidecar_number(
        port, "/metrics", NO_HOST,
        "grpc_server_started_total{grpc_method=\"Txn\",grpc_service="
        "\"etcdserverpb.KV\",grpc_type=\"unary\"} ");
}

static void test_idle_cluster_writes_nothing_to_etcd(void **state) {
    enum { POLL_COUNT = 2 };
    int port = port_reserve_pair() - 1;
    struct server *node = founder_new(port + 1);

    (void)state;
    server_start_and_wait(node);
    server_wait_log(node, "a is Ready");
    long log_length = sidecar_log_length(port);
    long count = sidecar_transaction_count(port);
    wait_until(sidecar_transaction_count(port) >= count + POLL_COUNT,
               TIMEOUT_MS, "the node does not poll etcd");
    assert_int_equal(sidecar_log_length(port), log_length);
}

/* These are a script's read, a form's write and a WebSocket. */
static void test_sidecar_rejects_whatever_a_browser_can_send(void **state) {
    static const char *const requests[] = {
        READ_VIEW "-H 'Origin: http://example.com'",
        READ_VIEW "-H 'Content-Type: text/plain' -H 'Host: example.com'",
        "-H 'Connection: Upgrade' -H 'Upgrade: websocket' "
        "-H 'Sec-WebSocket-Version: 13' "
        "-H 'Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=='"};
    int port = port_reserve_pair() - 1;

    (void)state;
    server_start_and_wait(founder_new(port + 1));
    for (size_t i = 0; i < sizeof requests / sizeof *requests; i++) {
        const char *response = etcd_curl(port, "/v3/kv/range", requests[i]);

        check(number_after(response, " ") == 421, "%s: %s", requests[i],
              response);
    }
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_cluster_waits_for_every_listed_node),
        isolated_test(test_cluster_waits_until_it_has_its_replicas),
        isolated_test(test_noise_on_the_peer_port_does_not_stop_founding),
        isolated_test(test_files_that_are_not_ours_are_left_alone),
        isolated_test(test_founder_does_not_use_a_strangers_etcd),
        isolated_test(test_member_waits_until_its_etcd_ports_are_free),
        isolated_test(test_member_restarts_with_its_name_alone),
        isolated_test(test_node_without_the_etcd_program_cannot_join),
        isolated_test(test_idle_cluster_writes_nothing_to_etcd),
        isolated_test(test_sidecar_rejects_whatever_a_browser_can_send),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
