/* Requests do not involve etcd, so a cluster works without it. Only a change of
 * the view, such as evicting a failed node, has to wait until etcd is back. */

#include "../lib/workload.h"

static void test_ready_names_an_unreachable_etcd_endpoint(void **state) {
    (void)state;
    server_wait_response(nodes[NODE2], "/_ready", 200,
                         "etcd at " UNREACHABLE_ETCD " ", TIMEOUT_MS);
}

/* Return the value of estoraje_etcd_up on a node. */
static double etcd_up_gauge(int node) {
    struct client c = client_make(nodes[node]->port);
    int status = client_request_text(&c, "GET", "/_metrics", NULL);

    check(status == 200, "GET /_metrics: %d", status);
    double value = number_after(c.body, "\nestoraje_etcd_up");
    client_free(&c);
    return value;
}

/* A node polls the etcd members in rotation, so it keeps calling a dead one. */
static void test_one_dead_etcd_member_is_not_an_outage(void **state) {
    enum { POLL_MS = 2000, OBSERVATION_MS = 3 * POLL_MS };
    long deadline = now_ms() + OBSERVATION_MS;

    (void)state;
    while (now_ms() < deadline) {
        check(etcd_up_gauge(NODE2) == 1, "estoraje_etcd_up is not 1");
        sleep_ms(POLL_INTERVAL_MS);
    }
    char *log = server_log(nodes[NODE2]);
    size_t member_lines = text_count(log, "etcd member at " UNREACHABLE_ETCD);
    size_t outage_lines = text_count(log, "warning etcd ");
    free(log);
    check(member_lines == 1, "the member was logged %zu times", member_lines);
    check(outage_lines == 0, "an outage was logged %zu times", outage_lines);
}

static void test_etcd_outage_causes_no_errors(void **state) {
    enum { REQUESTS_BEFORE = 300, REQUESTS_DURING = 1000 };

    (void)state;
    workload_start();
    workload_run(REQUESTS_BEFORE);
    server_kill(etcd);
    workload_run(REQUESTS_DURING);
    server_wait_response(nodes[NODE1], "/_ready", 200,
                         "degraded: ", TIMEOUT_MS);
    server_wait_response(nodes[NODE2], "/_ready", 200,
                         "degraded: ", TIMEOUT_MS);
    wait_until(etcd_up_gauge(NODE2) == 0, TIMEOUT_MS,
               "estoraje_etcd_up does not show the outage");
    workload_finish();
}

/* Try to delete the sample keys and as many absent keys. The response must be
 * 503, which guarantees that nothing was deleted, rather than 504. Each request
 * waits for the cluster for seconds, so send them in parallel. */
static void check_deletes_get_503(int node) {
    enum { DELETE_COUNT = 2 * SAMPLE_KEYS };
    struct client clients[DELETE_COUNT];

    for (int i = 0; i < DELETE_COUNT; i++) {
        char target[MAX_TARGET];

        snprintf(target, sizeof target, "/sample/%d", i);
        clients[i] = node_send_request(node, "DELETE", target);
        sleep_ms(1); /* Spread the deadlines over several ticks. */
    }
    for (int i = 0; i < DELETE_COUNT; i++) {
        int status = client_read_response(&clients[i], false);

        check(status == 503, "DELETE /sample/%d returned %d", i, status);
        client_free(&clients[i]);
    }
}

static void test_node_failure_blocks_requests_until_etcd_returns(void **state) {
    (void)state;
    if (etcd->pid > 0)
        server_kill(etcd);
    node_kill(NODE3);
    server_wait_response(nodes[NODE2], "/sample/1", 503, "", TIMEOUT_MS);
    check_deletes_get_503(NODE2);

    print_step("node3 restarts while etcd is down");
    node_start(NODE3);
    server_wait_response(nodes[NODE3], "/_health", 200, "", TIMEOUT_MS);
    int status = request_status(nodes[NODE3]->port, "GET", "/sample/1");
    check(status == 503, "a node without a view returned %d", status);

    print_step("etcd returns");
    etcd_start();
    server_wait_response(nodes[NODE2], "/sample/1", 200, "", TIMEOUT_MS);
    cluster_wait_stable();
    check(sample_keys_read(NODE2), "a rejected DELETE took effect");
}

int main(void) {
    const struct CMUnitTest tests[] = {
        external_etcd_test(test_ready_names_an_unreachable_etcd_endpoint),
        external_etcd_test(test_one_dead_etcd_member_is_not_an_outage),
        external_etcd_test(test_etcd_outage_causes_no_errors),
        external_etcd_test(
            test_node_failure_blocks_requests_until_etcd_returns),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, cluster_teardown);
}
