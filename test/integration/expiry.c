/* Keys that are written with a TTL header. A test can prove that a key did not
 * expire early, but on a busy machine it cannot be strict about lateness. */

#include "../lib/faults.h"
#include "../lib/pipeline.h"
#include "../lib/wrapped.h"

#include "../lib/cluster.h"

#define TTL(seconds) "TTL: " #seconds "\r\n"

enum { NO_TTL = -1, HOUR = 3600 };

/* Return the TTL header of the latest response, or NO_TTL. */
static int response_ttl(const struct client *c) {
    char value[32];

    return client_header(c, "TTL", value, sizeof value) ? atoi(value) : NO_TTL;
}

/* Return the time just before the key was written. */
static long put_with(int port, const char *target, const char *headers) {
    struct client c = client_make(port);
    long sent_at = now_ms();
    int status = client_request(&c, "PUT", target, headers, "1", 1);

    check(status == 201 || status == 204, "PUT %s: %d", target, status);
    client_free(&c);
    return sent_at;
}

/* Wait for a key to disappear, which must not happen before `due_at`. */
static void wait_for_expiry(int port, const char *target, long due_at) {
    wait_until(request_status(port, "HEAD", target) == 404,
               due_at - now_ms() + TIMEOUT_MS, "%s does not expire", target);
    check(now_ms() >= due_at, "%s expired %ld ms early", target,
          due_at - now_ms());
}

/* Check that a key still has the hour that it was given at `written_at`, less
 * the time that has passed. Expiries are rounded up to whole seconds. */
static void check_hour_is_running(int port, const char *target,
                                  long written_at) {
    struct client c = client_make(port);

    expect_get(&c, target, 200);
    long elapsed = (now_ms() - written_at) / 1000;
    assert_in_range(response_ttl(&c), HOUR - elapsed - 1, HOUR - 1);
    client_free(&c);
}

/* ---- The header */

static void test_invalid_ttl_is_rejected(void **state) {
    static const char *const values[] = {
        "0", "-1", "+1", "1.5", "10s", "", "315360001", "18446744073709551617"};
    struct client c = client_make(shared_node->port);
    char header[64];

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(values); i++) {
        snprintf(header, sizeof header, "TTL: %s\r\n", values[i]);
        expect_status(&c, "PUT", "/invalid", header, "1", 400);
        expect_status(&c, "POST", "/invalid", header, "1", 400);
        check(strstr(c.body, "315360000") != NULL, "got: %s", c.body);
    }
    expect_put(&c, "/invalid?ttl=5", "1", 400);
    check(strstr(c.body, "TTL header") != NULL, "got: %s", c.body);
    expect_put(&c, "/invalid?a&TTL=5", "1", 400);
    expect_get(&c, "/invalid", 404);
    client_free(&c);
}

static void test_ttl_is_ignored_without_a_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}?ttl=x", TTL(x), .status = 200, .no_header = "TTL"},
        {"HEAD /{key}", TTL(1), .status = 200, .no_header = "TTL"},
        {"DELETE /{key}", TTL(x), .status = 204},
    });
}

static void test_reads_report_the_time_left(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", TTL(315359999), .content = "12", .status = 201},
        {"GET /{key}", .status = 200, .header = "TTL: 3153599"},
        {"HEAD /{key}", .status = 200, .header = "TTL: 3153599"},
        {"GET /{key}", "Range: bytes=1-\r\n", .status = 206,
         .header = "TTL: 3153599"},
        {"GET /{key}", "If-None-Match: *\r\n", .status = 304,
         .header = "TTL: 3153599"},
        {"PUT /{key}", TTL(315360000), .content = "1", .status = 204},
    });
}

static void test_dump_shows_the_expiry(void **state) {
    struct command_result dump;
    double due = (double)time(NULL) + HOUR;

    (void)state;
    put_with(shared_node->port, "/dumped", TTL(3600));
    run_command(&dump,
                "for log in %s/*.log; do %s -dump $log; done | grep /dumped",
                shared_node->dir, sandbox.binary);
    double expiry = number_after(dump.out, "expiry=");
    check(expiry > due && expiry < due + 60, "got: %s", dump.out);
}

/* ---- Expiring */

static void test_time_left_is_at_least_one_second(void **state) {
    struct client c = client_make(shared_node->port);
    long written_at = put_with(c.port, "/short", TTL(1));

    (void)state;
    while (client_request_text(&c, "GET", "/short", NULL) == 200) {
        assert_int_equal(response_ttl(&c), 1);
        check(now_ms() < written_at + TIMEOUT_MS, "the key does not expire");
        sleep_ms(POLL_INTERVAL_MS);
    }
    wait_for_expiry(c.port, "/short", written_at + 1000);
    expect_status(&c, "PUT", "/short", "If-None-Match: *\r\n", "2", 201);
    client_free(&c);
}

static void test_latest_write_decides_the_expiry(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    put_with(c.port, "/permanent", TTL(1));
    put_with(c.port, "/permanent", NULL);
    put_with(c.port, "/renewed", TTL(1));
    long renewed_at = put_with(c.port, "/renewed", TTL(3600));
    put_with(c.port, "/shortened", TTL(3600));
    long shortened_at = put_with(c.port, "/shortened", TTL(2));
    expect_status(&c, "PUT", "/shortened", "If-Match: \"0\"\r\n", "1", 412);

    wait_for_expiry(c.port, "/shortened", shortened_at + 2000);
    check_hour_is_running(c.port, "/renewed", renewed_at);
    expect_get(&c, "/permanent", 200);
    assert_int_equal(response_ttl(&c), NO_TTL);
    client_free(&c);
}

/* ---- Disk space */

static long log_size(const char *dir) {
    char path[2 * MAX_PATH];

    snprintf(path, sizeof path, "%s/000.log", dir);
    return file_size(path);
}

/* Write values to new keys until `count` are stored or the disk is full. Return
 * the status of the last write. */
static int put_values(int port, const char *ttl, size_t size, int count) {
    static char value[1 << 20];
    static int next_key;
    struct client c = client_make(port);
    int status = 201;

    for (int i = 0; i < count && status == 201; i++) {
        char target[32];

        snprintf(target, sizeof target, "/value/%d", next_key++);
        status = client_request(&c, "PUT", target, ttl, value, size);
    }
    client_free(&c);
    return status;
}

/* The space comes back through a compaction, which must keep the expiries. */
static void test_space_of_small_values_comes_back(void **state) {
    enum { VALUE_BYTES = 1000, VALUE_COUNT = 3000 };
    struct server *node = server_start_standalone("-partitions 1");
    long kept_at = put_with(node->port, "/kept", TTL(3600));
    long later_at = put_with(node->port, "/later", TTL(5));

    (void)state;
    assert_int_equal(put_values(node->port, TTL(1), VALUE_BYTES, VALUE_COUNT),
                     201);
    wait_until(log_size(node->dir) < VALUE_BYTES * VALUE_COUNT / 2, TIMEOUT_MS,
               "the log still has %ld bytes", log_size(node->dir));
    wait_for_expiry(node->port, "/later", later_at + 5000);
    check_hour_is_running(node->port, "/kept", kept_at);
    server_stop(node);
}

/* The chunks get their minute of grace, which the fast clock shortens. This
 * node's wall clock jumps by centuries, so its keys expire at once, but no upload
 * may. */
static void test_space_of_large_values_comes_back(void **state) {
    enum { VALUE_BYTES = 1 << 20, CLOCK_SPEED = 20 };
    struct server *node =
        server_new_wrapped("node", faults_wrapper(CLOCK_SPEED));

    (void)state;
    server_add_args(node, "-partitions 1");
    server_start_and_wait(node);
    assert_int_equal(put_values(node->port, TTL(1), VALUE_BYTES, 3), 201);
    wait_until(log_size(node->dir) < VALUE_BYTES, TIMEOUT_MS,
               "the log still has %ld bytes", log_size(node->dir));
    server_stop(node);
}

static void check_full_disk_empties_itself(size_t value_bytes) {
    enum { DISK_MEGABYTES = 16 };
    char flags[2 * MAX_PATH];

    require_private_mounts();
    snprintf(flags, sizeof flags, "-partitions 32 -dataPath %s/data",
             mount_tmpfs(DISK_MEGABYTES));
    struct server *node = server_start_standalone(flags);
    assert_int_equal(put_values(node->port, TTL(3), value_bytes, INT32_MAX),
                     507);

    /* Then there must be space for a third of the disk in permanent values. */
    for (size_t i = 0; i < (DISK_MEGABYTES << 20) / 3 / value_bytes; i++)
        wait_until(put_values(node->port, NULL, value_bytes, 1) == 201,
                   TIMEOUT_MS, "the disk stays full");
    server_stop(node);
}

static void test_small_values_expire_on_a_full_disk(void **state) {
    (void)state;
    check_full_disk_empties_itself(20000);
}

static void test_large_values_expire_on_a_full_disk(void **state) {
    (void)state;
    check_full_disk_empties_itself(300000);
}

/* ---- A cluster */

/* Give every sample key a TTL. Some of the writes are forwarded. */
static long put_sample_keys(const char *ttl) {
    long started_at = now_ms();
    char target[32];

    for (int i = 0; i < SAMPLE_KEYS; i++) {
        snprintf(target, sizeof target, "/sample/%d", i);
        put_with(nodes[NODE1]->port, target, ttl);
    }
    return started_at;
}

static void wait_for_sample_keys_to_expire(int node, long due_at) {
    char target[32];

    for (int i = 0; i < SAMPLE_KEYS; i++) {
        snprintf(target, sizeof target, "/sample/%d", i);
        wait_for_expiry(nodes[node]->port, target, due_at);
    }
}

static void test_expiries_survive_failover(void **state) {
    long kept_at = put_with(nodes[NODE1]->port, "/kept", TTL(3600));
    long written_at = put_sample_keys(TTL(4));

    (void)state;
    node_kill(NODE1);
    wait_for_sample_keys_to_expire(NODE2, written_at + 4000);
    check_hour_is_running(nodes[NODE3]->port, "/kept", kept_at);
}

static void test_expiries_survive_a_crash_of_all_nodes(void **state) {
    long kept_at = put_with(nodes[NODE1]->port, "/kept", TTL(3600));
    long written_at = put_sample_keys(TTL(6));

    for (int node = 0; node < INITIAL_NODES; node++)
        node_kill(node);
    sidecar_cluster_setup(state);
    wait_for_sample_keys_to_expire(NODE2, written_at + 6000);
    for (int node = 0; node < INITIAL_NODES; node++)
        check_hour_is_running(nodes[node]->port, "/kept", kept_at);
}

/* A lock's ETag is its fencing token, so each holder must get a higher one,
 * whoever leads, and although the key is absent in between. */
static void test_etags_increase_across_expiry_and_failover(void **state) {
    char previous[MAX_ETAG] = "", etag[MAX_ETAG];

    for (int node = 0; node < INITIAL_NODES; node++) {
        struct client c = client_make(nodes[(node + 1) % INITIAL_NODES]->port);

        sidecar_cluster_setup(state);
        node_kill(node);
        wait_until(client_request(&c, "PUT", "/lock",
                                  TTL(1) "If-None-Match: *\r\n", "1", 1) == 201,
                   TIMEOUT_MS, "cannot take the lock: %d", c.status);
        response_etag(&c, etag);
        check(strcmp(etag, previous) > 0, "%s follows %s", etag, previous);
        strcpy(previous, etag);
        client_free(&c);
    }
}

int main(void) {
    const struct CMUnitTest shared_tests[] = {
        cmocka_unit_test(test_invalid_ttl_is_rejected),
        cmocka_unit_test(test_ttl_is_ignored_without_a_value),
        cmocka_unit_test(test_reads_report_the_time_left),
        cmocka_unit_test(test_dump_shows_the_expiry),
        cmocka_unit_test(test_time_left_is_at_least_one_second),
        cmocka_unit_test(test_latest_write_decides_the_expiry),
    };
    const struct CMUnitTest space_tests[] = {
        isolated_test(test_space_of_small_values_comes_back),
        isolated_test(test_space_of_large_values_comes_back),
        isolated_test(test_small_values_expire_on_a_full_disk),
        isolated_test(test_large_values_expire_on_a_full_disk),
    };
    const struct CMUnitTest cluster_tests[] = {
        cmocka_unit_test_setup(test_expiries_survive_failover,
                               sidecar_cluster_setup),
        cmocka_unit_test_setup(test_expiries_survive_a_crash_of_all_nodes,
                               sidecar_cluster_setup),
        cmocka_unit_test_setup(test_etags_increase_across_expiry_and_failover,
                               sidecar_cluster_setup),
    };

    harness_init(300);
    int failures = run_tests_with_shared_node(shared_tests);
    failures += cmocka_run_group_tests(space_tests, NULL, NULL);
    return failures +
           cmocka_run_group_tests(cluster_tests, NULL, cluster_teardown);
}
