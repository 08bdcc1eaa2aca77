/*
 * A cluster carries on without a node that is sick but not dead, and every node
 * tells the operator the truth about what is wrong.
 *
 * Each test has a cluster of three nodes with an external etcd. Node c is the
 * one that gets the faults.
 */

#include "../lib/faults.h"
#include "../lib/harness.h"
#include "../lib/wrapped.h"

enum { NODES = 3, PARTITIONS = 8 };
enum { KEYS = 64 }; /* Enough to reach every partition. */

static struct server *a, *b, *c;

/* ---- Observing a node */

/* Return a client that holds a node's successful response to GET `target`. */
static struct client fetch(const struct server *node, const char *target) {
    struct client client = client_make(node->port);

    check_request(&client, "GET", target, NULL, 200);
    return client;
}

static bool has_logged(const struct server *node, const char *text) {
    char *log = server_log(node);
    bool is_found = strstr(log, text) != NULL;

    free(log);
    return is_found;
}

static void wait_for_log(const struct server *node, const char *text) {
    wait_until(has_logged(node, text), TIMEOUT_MS, "%s did not log \"%s\"",
               node->name, text);
}

/* Return the number of partitions that c is a replica of, according to a. */
static int partitions_on_c(void) {
    struct client status = fetch(a, "/_cluster_status");
    const char *entry = strstr(status.body, "\"name\":\"c\"");
    int count = (int)number_after(entry, "\"partitions\"");

    client_free(&status);
    return count;
}

static void wait_for_partitions_on_c(int count) {
    wait_until(partitions_on_c() == count, TIMEOUT_MS,
               "c has %d partitions instead of %d", partitions_on_c(), count);
}

/* ---- Writing keys */

/* Write a value to every key. Return false as soon as a write fails. */
static bool keys_write(const struct server *node, const char *value) {
    struct client client = client_make(node->port);
    bool is_ok = true;

    for (int key = 0; key < KEYS && is_ok; key++) {
        char target[32];

        snprintf(target, sizeof target, "/%d", key);
        int status = client_request_text(&client, "PUT", target, value);
        is_ok = status == 201 || status == 204;
    }
    client_free(&client);
    return is_ok;
}

static void keys_write_eventually(const struct server *node) {
    wait_until(keys_write(node, "1"), TIMEOUT_MS, "cannot write through %s",
               node->name);
}

/* ---- The cluster */

static bool cluster_is_stable(void) {
    return server_sees_stable_cluster(a, NODES) &&
           server_sees_stable_cluster(b, NODES) &&
           server_sees_stable_cluster(c, NODES);
}

static struct server *node_create(const char *name, const char *wrapper) {
    struct server *node = server_new_wrapped(name, wrapper);

    server_add_args(node, "-etcd %s -partitions %d", etcd_url, PARTITIONS);
    return node;
}

/* Each test gets a new cluster, because nodes remember each other's stalls. */
static int setup(void **state) {
    (void)state;
    etcd_start();
    a = node_create("a", NO_WRAPPER);
    b = node_create("b", NO_WRAPPER);
    c = node_create("c", faults_wrapper(NORMAL_CLOCK_SPEED));
    server_start(a);
    server_start(b);
    server_start(c);
    wait_until(cluster_is_stable(), 2 * TIMEOUT_MS,
               "the cluster does not become stable");
    keys_write_eventually(a);
    return 0;
}

/* ---- A node that stalls again and again */

#define PROBATION_MESSAGE "node c is slow: it is on probation"

static bool c_is_on_probation(void) {
    return has_logged(a, PROBATION_MESSAGE) && has_logged(b, PROBATION_MESSAGE);
}

/* Pause c, and then let it run for long enough to reply to heartbeats. */
static void stall_c(long pause_ms) {
    enum { RUN_MS = 500 };

    server_pause(c);
    sleep_ms(pause_ms);
    server_resume(c);
    sleep_ms(RUN_MS);
}

/* Check that c is in no replica set, although it is reachable and has plenty of
 * time to catch up. */
static void check_c_stays_out(void) {
    enum { OBSERVATION_MS = 1500 };

    wait_for_partitions_on_c(0);
    long deadline = now_ms() + OBSERVATION_MS;
    while (now_ms() < deadline) {
        check(keys_write(a, "1"), "cannot write without c");
        check(partitions_on_c() == 0, "c was promoted again");
        sleep_ms(POLL_INTERVAL_MS);
    }
}

static void check_pauses_lead_to_probation(long pause_ms) {
    enum { MAX_PAUSES = 8 };
    int pauses = 0;

    while (pauses < MAX_PAUSES && !c_is_on_probation()) {
        stall_c(pause_ms);
        pauses++;
    }
    print_step("c was paused %d times", pauses);
    check_c_stays_out();
    check(c_is_on_probation(), "the probation was not logged");
    server_wait_response(a, "/_ready", 200, "degraded: node c is slow",
                         TIMEOUT_MS);
}

/* Return the number that a shell command prints in c's data directory. */
static long measure_files_of_c(const char *command) {
    struct command_result result;

    run_command(&result, "cd %s && %s", c->dir, command);
    return strtol(result.out, NULL, 10);
}

/* A node on probation is a learner, which still receives every write. Its disk
 * would fill up unless it compacted its logs. */
static void check_c_compacts_as_a_learner(void) {
    enum { VALUE_BYTES = 20000, ROUNDS = 25, MEBIBYTE = 1 << 20 };

    /* A log may keep as much garbage as live data, plus 1 MiB. */
    enum { MAX_BYTES = 2 * KEYS * VALUE_BYTES + PARTITIONS * MEBIBYTE };
    static char value[VALUE_BYTES + 1];

    print_step("every key is overwritten %d times", ROUNDS);
    memset(value, 'v', VALUE_BYTES);
    for (int round = 0; round < ROUNDS; round++)
        check(keys_write(a, value), "cannot write without c");
    check(keys_write(a, "final-value"), "cannot write without c");

    wait_until(measure_files_of_c("grep -l final-value ???.log | wc -l") ==
                   PARTITIONS,
               TIMEOUT_MS, "c did not receive the last writes");
    wait_until(measure_files_of_c("cat ???.log | wc -c") < MAX_BYTES,
               TIMEOUT_MS, "c did not compact its logs");
    check(partitions_on_c() == 0, "c compacted only after its promotion");
}

/* Each of these pauses is too short to make the node unreachable. */
static void test_short_pauses_lead_to_probation(void **state) {
    (void)state;
    check_pauses_lead_to_probation(700);
    check_c_compacts_as_a_learner();
}

/* Each of these pauses causes an eviction. Probation lasts for over half a
 * minute, but a slow replica is better than a dead one. */
static void test_node_on_probation_stays_out_until_it_is_needed(void **state) {
    (void)state;
    check_pauses_lead_to_probation(1300);

    print_step("b is killed");
    server_kill(b);
    wait_for_partitions_on_c(PARTITIONS);
    keys_write_eventually(a);

    /* Node c was promoted although its probation has not ended. */
    server_wait_response(a, "/_ready", 200, "degraded: node c is slow",
                         TIMEOUT_MS);
}

/* Heartbeats are small, so they still arrive. The node is taken back whenever
 * its data links have been reopened, until it ends up on probation. From then
 * on, no write fails. */
static void test_node_that_loses_large_packets_is_left_out(void **state) {
    enum { VALUE_BYTES = 3000, QUIET_MS = 4000 };
    static char value[VALUE_BYTES + 1];
    long deadline = now_ms() + TIMEOUT_MS;
    long last_failure_at = now_ms();
    int failures = 0;

    (void)state;
    memset(value, 'v', VALUE_BYTES);
    fault_enable(c, FAULT_LARGE_PACKETS_LOST);
    while (now_ms() < last_failure_at + QUIET_MS) {
        check(now_ms() < deadline, "writes keep failing");
        if (!keys_write(a, value)) {
            last_failure_at = now_ms();
            failures++;
        }
        sleep_ms(POLL_INTERVAL_MS);
    }
    print_step("%d writes failed", failures);
    check(has_logged(a, PROBATION_MESSAGE) || has_logged(b, PROBATION_MESSAGE),
          "the probation was not logged");
}

/* ---- A node that is short of resources */

/* The node reads its peers' replies late, but that is not their fault. */
static void test_node_short_of_cpu_blames_no_peer(void **state) {
    enum { OBSERVATION_MS = 4000 };
    long deadline = now_ms() + OBSERVATION_MS;
    struct client client = fetch(c, "/_health");

    (void)state;
    fault_enable(c, FAULT_LITTLE_CPU);
    while (now_ms() < deadline) {
        check_request(&client, "GET", "/_cluster_status", NULL, 200);
        check(strstr(client.body, "Down") == NULL, "%s", client.body);
    }
    fault_disable(c, FAULT_LITTLE_CPU);
    check_request(&client, "GET", "/_ready", NULL, 200);
    client_free(&client);
    check(!has_logged(c, "node a is unreachable"), "c blamed a");
    check(!has_logged(c, "node b is unreachable"), "c blamed b");
}

/* A large upload needs a random id, and a new view is saved to a file. */
static void test_node_survives_without_file_descriptors(void **state) {
    enum { VALUE_BYTES = 1 << 20 };
    static char value[VALUE_BYTES + 1];
    struct client client = client_make(c->port);

    (void)state;
    memset(value, 'v', VALUE_BYTES);
    fault_enable(c, FAULT_NO_FILE_DESCRIPTORS);
    check_request(&client, "PUT", "/large", value, 201);
    client_free(&client);

    server_kill(b);
    wait_for_log(c, "/view: Too many open files");
    keys_write_eventually(c);
    fault_disable(c, FAULT_NO_FILE_DESCRIPTORS);
    server_stop(c);
}

/* ---- What a load balancer and a monitoring system see */

static void wait_for_gauge(const char *name, int value) {
    char line[128];

    snprintf(line, sizeof line, "\nestoraje_%s %d\n", name, value);
    server_wait_response(a, "/_metrics", 200, line, TIMEOUT_MS);
}

static void wait_for_gauges(int under_replicated, int unavailable) {
    wait_for_gauge("under_replicated_partitions", under_replicated);
    wait_for_gauge("unavailable_partitions", unavailable);
}

static void test_gauges_count_what_is_wrong(void **state) {
    (void)state;
    wait_for_gauges(0, 0);
    server_kill(c);
    wait_for_gauges(PARTITIONS, 0);
    server_kill(b);
    wait_for_gauges(PARTITIONS, PARTITIONS);
}

/* A node cannot tell paused peers from a network that drops all packets. */
static void test_isolated_node_is_not_ready(void **state) {
    (void)state;
    server_pause(a);
    server_pause(b);
    server_wait_response(c, "/_ready", 503, "network", TIMEOUT_MS);
    server_wait_response(c, "/_health", 200, "", TIMEOUT_MS);

    server_resume(a);
    server_resume(b);
    server_wait_response(c, "/_ready", 200, "ready", TIMEOUT_MS);
}

/* Send a request to c as soon as it listens. Do not wait for the response. */
static struct client send_to_c(const char *method, int key) {
    struct client client = client_make(c->port);
    char request[64];

    snprintf(request, sizeof request, "%s /%d HTTP/1.1\r\nHost: h\r\n\r\n",
             method, key);
    wait_until(client_connect(&client), TIMEOUT_MS, "c does not listen");
    assert_true(client_send(&client, request, strlen(request)));
    return client;
}

static void check_response(struct client *client, int expected_status) {
    int status = client_read_response(client, false);

    check(status == expected_status, "expected %d, got %d %s", expected_status,
          status, client->body);
    client_free(client);
}

/* The node cannot join while etcd is paused, so the requests are certain to
 * arrive too early. It is also the first node to learn that it has joined, and
 * must not forward a write to a leader that does not know that yet. */
static void test_requests_to_a_starting_node_wait(void **state) {
    enum { DELETES = 8 };
    struct client deletes[DELETES];

    (void)state;
    server_stop(c);
    wait_for_partitions_on_c(0);
    server_pause(etcd);
    server_start(c);
    struct client get = send_to_c("GET", DELETES);
    for (int key = 0; key < DELETES; key++)
        deletes[key] = send_to_c("DELETE", key);

    server_resume(etcd);
    check_response(&get, 200);
    for (int key = 0; key < DELETES; key++)
        check_response(&deletes[key], 204);
}

/* The node waits a second for its previous incarnation before it joins. Its peers
 * do not know it during that time, but it must keep hearing from them. */
static void test_restarted_node_blames_no_peer(void **state) {
    (void)state;
    server_kill(c);
    server_start(c);
    server_wait_ready(c);
    check(!has_logged(c, "node a is unreachable"), "c blamed a");
    check(!has_logged(c, "node b is unreachable"), "c blamed b");
}

/* A node that cannot join stops holding its clients, and says why. */
static void test_node_that_cannot_join_still_responds(void **state) {
    (void)state;
    server_kill(etcd);
    server_stop(c);
    server_start(c);
    struct client get = send_to_c("GET", 0);
    check_response(&get, 503);
    assert_int_equal(request_status(c->port, "GET", "/_health"), 200);
    server_wait_response(c, "/_ready", 503, "etcd", TIMEOUT_MS);
}

/* ---- Nodes that do not belong together */

/* Wait for a response that names the secret. It must not recommend ?force. */
static void check_secret_is_blamed(const struct server *node,
                                   const char *target, int status) {
    struct client client = client_make(node->port);

    wait_until(client_request_text(&client, "GET", target, NULL) == status &&
                   strstr(client.body, "-secretFile") != NULL,
               TIMEOUT_MS, "GET %s on %s: %d %s", target, node->name,
               client.status, client.body);
    check(strstr(client.body, "?force") == NULL, "%s", client.body);
    client_free(&client);
}

static void test_wrong_secret_is_named(void **state) {
    static const char secret[] = "wrong\n";
    char path[MAX_PATH];

    (void)state;
    snprintf(path, sizeof path, "%s/secret", sandbox.dir);
    assert_true(file_write(path, secret, strlen(secret)));
    server_stop(c);
    server_add_args(c, "-secretFile %s", path);
    server_start(c);

    check_secret_is_blamed(c, "/_ready", 503);
    check_secret_is_blamed(c, "/0", 503);
    check_secret_is_blamed(a, "/_ready", 200);
    wait_for_log(c, "different -secretFile");
    wait_for_log(a, "different -secretFile");
    check(!has_logged(c, "?force"), "c recommends ?force");
    keys_write_eventually(a);
}

/* A HELLO is a message header of type 0 without a body. */
static void test_other_peer_protocol_is_rejected_and_named(void **state) {
    enum { HEADER_BYTES = 40, PROTOCOL_OFFSET = 5, OTHER_PROTOCOL = 99 };
    const uint8_t hello[HEADER_BYTES] = {[PROTOCOL_OFFSET] = OTHER_PROTOCOL};
    struct client peer = client_make(a->peer_port);
    struct command_result version;
    char message[64];

    (void)state;
    assert_true(client_connect(&peer));
    assert_true(client_send(&peer, hello, sizeof hello));
    int status = client_read_response(&peer, false);
    check(status == RESPONSE_CLOSED, "the link was not closed");
    client_free(&peer);

    run_command(&version, "%s -version", sandbox.binary);
    snprintf(message, sizeof message, "its_protocol=%d our_protocol=%d",
             OTHER_PROTOCOL, (int)number_after(version.out, "peer protocol"));
    wait_for_log(a, message);
    check(keys_write(a, "1"), "the stranger disturbed the cluster");
}

#define cluster_test(function) \
    cmocka_unit_test_setup_teardown(function, setup, servers_teardown)

int main(void) {
    const struct CMUnitTest tests[] = {
        cluster_test(test_short_pauses_lead_to_probation),
        cluster_test(test_node_on_probation_stays_out_until_it_is_needed),
        cluster_test(test_node_that_loses_large_packets_is_left_out),
        cluster_test(test_node_short_of_cpu_blames_no_peer),
        cluster_test(test_node_survives_without_file_descriptors),
        cluster_test(test_gauges_count_what_is_wrong),
        cluster_test(test_isolated_node_is_not_ready),
        cluster_test(test_requests_to_a_starting_node_wait),
        cluster_test(test_restarted_node_blames_no_peer),
        cluster_test(test_node_that_cannot_join_still_responds),
        cluster_test(test_wrong_secret_is_named),
        cluster_test(test_other_peer_protocol_is_rejected_and_named),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
