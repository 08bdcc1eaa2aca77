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
    size_t member_lines = text_count(log, "etcd at " UNREACHABLE_ETCD);
    size_t outage_lines = text_count(log, "etcd is down");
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
    server_wait_response(nodes[NODE2], "/_ready", 503, "etcd", TIMEOUT_MS);

    print_step("node3 restarts while etcd is down");
    node_start(NODE3);
    server_wait_response(nodes[NODE3], "/_health", 200, "", TIMEOUT_MS);
    int status = request_status(nodes[NODE3]->port, "GET", "/sample/1");
    check(status == 503, "a restarted node returned %d", status);
    server_wait_response(nodes[NODE3], "/sample/1?stale", 200, "", TIMEOUT_MS);
    status = request_status(nodes[NODE3]->port, "GET", "/_ready?stale");
    check(status == 503, "/_ready?stale returned %d", status);

    print_step("etcd returns");
    etcd_start();
    server_wait_response(nodes[NODE2], "/sample/1", 200, "", TIMEOUT_MS);
    cluster_wait_stable();
    check(sample_keys_read(NODE2), "a rejected DELETE took effect");
}

/* ---- An etcd that responds, but that the nodes cannot use */

#define VIEW_KEY "\"key\":\"ZXN0b3JhamUvdmlldw==\"" /* It is "estoraje/view". */

/* Send a request to etcd's JSON gateway. Return the response, which is valid
 * until the next command. */
static const char *etcd_request(const char *target, const char *json) {
    struct command_result curl;
    char path[MAX_PATH];

    snprintf(path, sizeof path, "%s/request.json", sandbox.dir);
    check(file_write(path, json, strlen(json)), "cannot write %s", path);
    run_command(&curl, "curl -fsS -d @%s %s%s", path, etcd_url, target);
    check(curl.exit_code == 0, "POST %s: %s", target, curl.err);
    return curl.out;
}

/* Raise or clear the alarm with which etcd rejects writes when it is full. */
static void etcd_set_space_alarm(const char *action) {
    char json[MAX_PATH];

    snprintf(json, sizeof json,
             "{\"action\":\"%s\",\"memberID\":\"1\",\"alarm\":\"NOSPACE\"}",
             action);
    etcd_request("/v3/maintenance/alarm", json);
}

static void test_error_message_of_etcd_reaches_the_operator(void **state) {
    static const char message[] = "database space exceeded";

    (void)state;
    etcd_set_space_alarm("ACTIVATE");
    server_wait_response(nodes[NODE1], "/_ready", 200, message, TIMEOUT_MS);
    server_wait_log(nodes[NODE1], message);
    etcd_set_space_alarm("DEACTIVATE");
}

/* Return the body of a request that stores etcd's current view again. The
 * caller frees the result. */
static char *etcd_take_snapshot(void) {
    const char *response = etcd_request("/v3/kv/range", "{" VIEW_KEY "}");
    const char *value = strstr(response, "\"value\":");
    size_t size = strlen(response);

    check(value != NULL, "etcd has no view: %s", response);
    char *json = realloc_or_abort(NULL, size);
    snprintf(json, size, "{" VIEW_KEY ",%.*s}", (int)strcspn(value, ",}"),
             value);
    return json;
}

static int request_etcd_recovery(int node, const char *headers) {
    struct client c = client_make(nodes[node]->port);
    int status = client_request(&c, "DELETE", "/_etcd?force", headers, NULL, 0);

    client_free(&c);
    return status;
}

static void test_recovery_needs_the_secret_and_a_lost_etcd(void **state) {
    (void)state;
    int status = request_etcd_recovery(NODE1, NULL);
    check(status == 403, "without the secret: %d", status);
    status = request_etcd_recovery(NODE1, AUTHORIZATION);
    check(status == 409, "while etcd works: %d", status);
}

/* All nodes restart after etcd has been restored from a snapshot. According to
 * that snapshot NODE3 is a replica, but NODE3 has since missed a write. */
static void test_old_view_in_etcd_is_refused_and_overwritten(void **state) {
    (void)state;
    char *snapshot = etcd_take_snapshot();
    node_kill(NODE3);
    wait_until(request_status(nodes[NODE1]->port, "PUT", "/late") / 100 == 2,
               TIMEOUT_MS, "cannot write with two nodes");
    node_kill(NODE1);
    node_kill(NODE2);
    etcd_request("/v3/kv/put", snapshot);
    free(snapshot);

    node_start(NODE1);
    node_start(NODE2);
    for (int node = NODE1; node <= NODE2; node++)
        server_wait_response(nodes[node], "/_ready", 503, "older view",
                             TIMEOUT_MS);

    print_step("the operator overwrites the view");
    int status = request_etcd_recovery(NODE1, AUTHORIZATION);
    check(status == 202, "DELETE /_etcd?force: %d", status);
    server_wait_ready(nodes[NODE1]);
    node_start(NODE3);
    cluster_wait_stable();
    check(sample_keys_read(NODE3), "cannot read the sample keys");
    status = request_status(nodes[NODE3]->port, "GET", "/late");
    check(status == 200, "the late write was lost: %d", status);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        external_etcd_test(test_ready_names_an_unreachable_etcd_endpoint),
        external_etcd_test(test_one_dead_etcd_member_is_not_an_outage),
        external_etcd_test(test_recovery_needs_the_secret_and_a_lost_etcd),
        external_etcd_test(test_error_message_of_etcd_reaches_the_operator),
        external_etcd_test(test_old_view_in_etcd_is_refused_and_overwritten),
        external_etcd_test(test_etcd_outage_causes_no_errors),
        external_etcd_test(
            test_node_failure_blocks_requests_until_etcd_returns),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, cluster_teardown);
}
