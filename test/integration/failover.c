/*
 * A cluster of three nodes stays linearizable and available while one node is
 * down, and returns errors instead of stale data while two are down.
 *
 * Set FAULT_SECONDS to keep injecting faults for that long. The default is 15,
 * and every kind of fault is injected at least once.
 */

#include "../lib/workload.h"

enum {
    DEFAULT_FAULT_SECONDS = 15,
    OUTAGE_MS = 3000, /* Long enough for the other nodes to evict a node. */
    OUTAGE_REQUESTS = 1000
};

/* ---- One node fails */

static void inject_crash(int node) {
    print_step("%s is killed", nodes[node]->name);
    workload_expect_failure(node_bit(node));
    node_kill(node);
    workload_run(OUTAGE_REQUESTS);
    node_start(node);
}

static void inject_pause(int node) {
    print_step("%s is paused", nodes[node]->name);
    workload_expect_failure(node_bit(node));
    server_pause(nodes[node]);
    sleep_ms(OUTAGE_MS);
    server_resume(nodes[node]);
}

/* Both nodes can still reach the third one, and etcd. */
static void inject_broken_link(int node) {
    int other = (node + 1) % INITIAL_NODES;

    print_step("%s cannot reach %s", nodes[node]->name, nodes[other]->name);
    workload_expect_failure(node_bit(node) | node_bit(other));
    network_block(node, other);
    wait_until(has_blocked_traffic, TIMEOUT_MS, "the link is not blocked");
    sleep_ms(OUTAGE_MS);
    network_unblock();
}

static void inject_disk_loss(int node) {
    print_step("%s restarts with an empty disk", nodes[node]->name);
    workload_expect_failure(node_bit(node));
    node_kill(node);
    node_erase_data(node);
    node_start(node);
}

static void inject_old_backup(int node) {
    print_step("%s restarts from an old backup", nodes[node]->name);
    node_back_up_data(node);
    workload_run(OUTAGE_REQUESTS);
    workload_expect_failure(node_bit(node));
    node_kill(node);
    node_restore_data(node);
    node_start(node);
}

static long fault_duration_ms(void) {
    const char *seconds = getenv("FAULT_SECONDS");

    if (seconds == NULL)
        return DEFAULT_FAULT_SECONDS * 1000;
    return strtol(seconds, NULL, 10) * 1000;
}

/* All faults share one history, so a write that only a later fault loses is
 * noticed too. */
static void test_linearizable_while_one_node_at_a_time_fails(void **state) {
    static void (*const faults[])(int node) = {
        inject_crash,     inject_pause,      inject_broken_link,
        inject_disk_loss, inject_old_backup,
    };
    const int fault_count = sizeof faults / sizeof faults[0];
    long deadline = now_ms() + fault_duration_ms();

    (void)state;
    workload_start();
    for (int round = 0; round < fault_count || now_ms() < deadline; round++) {
        faults[round % fault_count](round % INITIAL_NODES);
        workload_wait_recovery();
    }
    workload_finish();
}

static void test_rolling_restart_causes_no_errors(void **state) {
    enum { REQUESTS_WHILE_DOWN = 300 };

    (void)state;
    workload_start();
    for (int node = 0; node < INITIAL_NODES; node++) {
        workload_expect_shutdown(node_bit(node));
        node_stop(node);
        workload_run(REQUESTS_WHILE_DOWN);
        node_start(node);
        workload_wait_recovery();
    }
    workload_finish();
}

/* ---- Two nodes fail */

/* Kill a node, and check that its etcd sidecar exits with it. */
static void kill_node_and_sidecar(int node) {
    int port = sidecar_client_ports[node];

    node_kill(node);
    wait_until(request_status(port, "GET", "/health") == RESPONSE_FAILED,
               TIMEOUT_MS, "the sidecar of %s still runs", nodes[node]->name);
}

/* Wait until a node that has lost its peers can no longer serve reads. */
static void wait_for_leases_to_expire(int node) {
    enum { LEASE_MS = 1000, BLOCKED_AFTER_MS = 500 };
    struct client c = client_make(nodes[node]->port);

    c.timeout_ms = BLOCKED_AFTER_MS;
    wait_until(client_request_text(&c, "GET", "/sample/0", NULL) != 200,
               TIMEOUT_MS, "a single node keeps serving reads");
    client_free(&c);

    /* That read may have been blocked by a change of epoch, while the leases
     * are still valid for other partitions. */
    sleep_ms(LEASE_MS);
}

/* Each request waits for the cluster for seconds, so send them in parallel. */
static void check_requests_get_503(int node) {
    enum { MAX_WAIT_MS = 9000 };
    long sent_at = now_ms();
    struct client clients[] = {
        node_send_request(node, "GET", "/sample/0"),
        node_send_request(node, "GET", "/never-written"),
        node_send_request(node, "DELETE", "/sample/0"),
    };

    for (size_t i = 0; i < sizeof clients / sizeof clients[0]; i++) {
        int status = client_read_response(&clients[i], false);
        long waited_ms = now_ms() - sent_at;

        check(status == 503, "request %zu returned %d", i, status);
        check(waited_ms < MAX_WAIT_MS, "request %zu took %ld ms", i, waited_ms);
        client_free(&clients[i]);
    }
}

static void test_last_node_serves_only_stale_reads(void **state) {
    (void)state;
    check(sample_keys_write(NODE3), "cannot write with three nodes");
    kill_node_and_sidecar(NODE1);
    wait_until(sample_keys_write(NODE3), TIMEOUT_MS,
               "cannot write with two nodes");

    kill_node_and_sidecar(NODE2);
    wait_for_leases_to_expire(NODE3);
    check_requests_get_503(NODE3);
    check(sample_keys_read_stale(NODE3), "a stale read failed");

    /* Any second node restores service, even the one that was evicted. */
    node_start(NODE1);
    wait_until(sample_keys_read(NODE3), TIMEOUT_MS,
               "cannot read after a node returned");
    check(sample_keys_write(NODE1), "cannot write after a node returned");
}

int main(void) {
    const struct CMUnitTest tests[] = {
        sidecar_cluster_test(test_linearizable_while_one_node_at_a_time_fails),
        sidecar_cluster_test(test_rolling_restart_causes_no_errors),
        sidecar_cluster_test(test_last_node_serves_only_stale_reads),
    };

    sandbox_prefer_memory(1);
    harness_init(600 + (unsigned)(fault_duration_ms() / 1000));
    return cmocka_run_group_tests(tests, NULL, cluster_teardown);
}
