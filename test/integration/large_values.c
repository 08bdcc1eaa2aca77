/*
 * Values that are stored in many chunks, in a cluster of four nodes. Each key
 * has three replicas, so one node always has to forward its requests.
 *
 * Against a binary without sanitizers, the tests use larger values and also
 * check memory use and latency. Do that on an otherwise idle machine:
 *
 *   make estoraje build/test/large_values
 *   ESTORAJE=./estoraje build/test/large_values
 */

#include "../lib/transfer.h"

enum {
    NODE_COUNT = 4,
    REPLICA_COUNT = 3,
    CHUNK_BYTES = 256 << 10, /* The server's chunk size. */
    MAX_HEADER = 100,

    /* Far more than the socket buffers hold, so that a transfer which the test
     * holds back is still in progress on the server too. */
    LONG_TRANSFER_BYTES = 50000000
};

enum key {
    KEY_HUGE,
    KEY_FAILOVER,
    KEY_REPLACED,
    KEY_ABANDONED,
    KEY_FORWARDED,
    KEY_FIRST_CONCURRENT /* The concurrent uploads use this key and upward. */
};

static struct server *nodes[NODE_COUNT];
static bool is_sanitized;
static long huge_bytes;   /* Far more than a node may keep in memory. */
static long medium_bytes; /* Many chunks, but quick to transfer. */

/* ---- The cluster */

static void wait_for_stable_cluster(void) {
    for (int i = 0; i < NODE_COUNT; i++)
        wait_until(server_sees_stable_cluster(nodes[i], NODE_COUNT),
                   2 * TIMEOUT_MS, "%s does not see a stable cluster",
                   nodes[i]->name);
}

static struct server *start_node(int index) {
    int port = port_reserve_pair();
    char name[32];

    snprintf(name, sizeof name, "node%d", index);
    struct server *node = server_new(name);
    server_add_args(node, "-name %s -port %d -peerPort %d", name, port,
                    port - 1);
    server_add_args(node, "-partitions 16 -etcd %s", etcd_url);
    server_start(node);
    server_wait_ready(node);
    return node;
}

static int cluster_setup(void **state) {
    (void)state;
    is_sanitized = binary_is_sanitized();
    huge_bytes = is_sanitized ? 100000000 : 2000000000;
    medium_bytes = is_sanitized ? 4000000 : 16000000;
    pattern_init();
    etcd_start();
    for (int i = 0; i < NODE_COUNT; i++)
        nodes[i] = start_node(i);
    wait_for_stable_cluster();
    return 0;
}

/* Wait for a stable cluster, and return the node that is not a replica of
 * `key`. */
static struct server *find_non_replica(int key) {
    struct command_result replicas;

    wait_for_stable_cluster();
    run_command(&replicas, "curl -sS 127.0.0.1:%d/_nodes/large/%d",
                nodes[0]->port, key);
    check(text_count(replicas.out, "127.0.0.1:") == REPLICA_COUNT, "got: %s",
          replicas.out);
    for (int i = 0; i < NODE_COUNT; i++) {
        char address[32];

        snprintf(address, sizeof address, "\"127.0.0.1:%d\"", nodes[i]->port);
        if (strstr(replicas.out, address) == NULL)
            return nodes[i];
    }
    check(false, "every node is a replica: %s", replicas.out);
    return NULL;
}

/* Return the number that follows `label` in the response to GET `target`. */
static double fetch_number(const struct server *node, const char *target,
                           const char *label) {
    struct client c = client_make(node->port);
    int status = client_request_text(&c, "GET", target, NULL);

    check(status == 200, "GET %s on %s: %d", target, node->name, status);
    double number = number_after(c.body, label);
    check(number >= 0, "no %s in:\n%s", label, c.body);
    client_free(&c);
    return number;
}

static double fetch_view_number(void) {
    return fetch_number(nodes[0], "/_cluster_status", "\"view\"");
}

/* A node that is too busy to send heartbeats is evicted, in a new view. */
static void check_view_is_unchanged(double old_view) {
    double view = fetch_view_number();

    check(view == old_view, "the view changed from %g to %g", old_view, view);
}

static void check_peak_memory_is_small(void) {
    enum { LIMIT_KIB = 64 << 10 };

    if (is_sanitized)
        return;
    for (int i = 0; i < NODE_COUNT; i++) {
        struct command_result status;

        run_command(&status, "cat /proc/%d/status", (int)nodes[i]->pid);
        double peak_kib = number_after(status.out, "VmHWM:");
        check(peak_kib >= 0, "no VmHWM in:\n%s", status.out);
        check(peak_kib < LIMIT_KIB, "%s used %g KiB", nodes[i]->name, peak_kib);
    }
}

/* Run a whole transfer and check its status. The remaining arguments initialize
 * a struct transfer_options. */
#define CHECK_UPLOAD(status, ...) \
    transfer_finish(START_UPLOAD(__VA_ARGS__), status)
#define CHECK_DOWNLOAD(status, ...) \
    transfer_finish(START_DOWNLOAD(__VA_ARGS__), status)

/* ---- One huge value */

/* Storing the value is slow, so several tests use the same one. Upload it
 * unless an earlier test has done so, and return its ETag. */
static const char *store_huge_value(void) {
    static char etag[64];

    if (etag[0] != '\0')
        return etag;
    struct transfer *upload =
        START_UPLOAD(.node = nodes[0], .key = KEY_HUGE, .size = huge_bytes);
    transfer_finish(upload, 201);
    bool has_etag = client_header(&upload->client, "ETag", etag, sizeof etag);
    check(has_etag, "no ETag in:\n%s", upload->client.headers);
    return etag;
}

static void test_huge_value_is_streamed_in_little_memory(void **state) {
    (void)state;
    store_huge_value();
    CHECK_DOWNLOAD(200, .node = nodes[1], .key = KEY_HUGE, .size = huge_bytes);
    check_peak_memory_is_small();
}

static void check_huge_range(const struct server *node, const char *header,
                             long offset, long size) {
    CHECK_DOWNLOAD(206, .node = node, .key = KEY_HUGE, .headers = header,
                   .offset = offset, .size = size);
}

static void test_ranges_may_cross_chunk_boundaries(void **state) {
    enum { MARGIN_BYTES = 10, SUFFIX_BYTES = 300000 };
    long boundary = huge_bytes / 2 / CHUNK_BYTES * CHUNK_BYTES;
    char header[MAX_HEADER];

    (void)state;
    store_huge_value();

    /* Two whole chunks, and a few bytes of the chunk on either side. */
    long offset = boundary - MARGIN_BYTES;
    long size = 2 * CHUNK_BYTES + 2 * MARGIN_BYTES;
    snprintf(header, sizeof header, "Range: bytes=%ld-%ld\r\n", offset,
             offset + size - 1);
    check_huge_range(nodes[0], header, offset, size);

    size = CHUNK_BYTES + 1;
    snprintf(header, sizeof header, "Range: bytes=%ld-\r\n", huge_bytes - size);
    check_huge_range(nodes[1], header, huge_bytes - size, size);

    snprintf(header, sizeof header, "Range: bytes=-%d\r\n", SUFFIX_BYTES);
    check_huge_range(nodes[2], header, huge_bytes - SUFFIX_BYTES, SUFFIX_BYTES);
}

static void test_head_reports_the_total_size(void **state) {
    struct command_result head;

    (void)state;
    store_huge_value();
    run_command(&head, "curl -sSI 127.0.0.1:%d/large/%d", nodes[2]->port,
                KEY_HUGE);
    long length = (long)number_after(head.out, "Content-Length");
    check(length == huge_bytes, "got:\n%s%s", head.out, head.err);
}

/* This test replaces the huge value, so it must follow those that read it. */
static void test_large_value_can_be_replaced(void **state) {
    enum { SMALL_BYTES = 10 };
    char if_match[MAX_HEADER];

    (void)state;
    snprintf(if_match, sizeof if_match, "If-Match: %s\r\n", store_huge_value());

    print_step("with a precondition, which holds only once");
    CHECK_UPLOAD(204, .node = nodes[1], .key = KEY_HUGE, .revision = 1,
                 .size = medium_bytes, .headers = if_match, .is_chunked = true);
    CHECK_UPLOAD(412, .node = nodes[2], .key = KEY_HUGE, .revision = 2,
                 .size = medium_bytes, .headers = if_match);
    CHECK_DOWNLOAD(200, .node = nodes[2], .key = KEY_HUGE, .revision = 1,
                   .size = medium_bytes);

    print_step("by a small value, and then by a large one again");
    CHECK_UPLOAD(204, .node = nodes[3], .key = KEY_HUGE, .revision = 3,
                 .size = SMALL_BYTES);
    CHECK_DOWNLOAD(200, .node = nodes[0], .key = KEY_HUGE, .revision = 3,
                   .size = SMALL_BYTES);
    CHECK_UPLOAD(204, .node = nodes[1], .key = KEY_HUGE, .revision = 4,
                 .size = medium_bytes);
    CHECK_DOWNLOAD(200, .node = nodes[3], .key = KEY_HUGE, .revision = 4,
                   .size = medium_bytes);
}

/* ---- Many transfers at once */

/* Write and read a small value, and return how long that took. The round
 * selects the node and the key. */
static long time_small_requests(int round) {
    enum { SMALL_KEYS = 50 };
    struct client c = client_make(nodes[round % NODE_COUNT]->port);
    long started_at = now_ms();
    char target[32];

    snprintf(target, sizeof target, "/small/%d", round % SMALL_KEYS);
    int status = client_request_text(&c, "PUT", target, "1");
    check(status / 100 == 2, "PUT %s: %d %s", target, status, c.body);
    status = client_request_text(&c, "GET", target, NULL);
    check(status == 200, "GET %s: %d %s", target, status, c.body);
    client_free(&c);
    return now_ms() - started_at;
}

/* Check that small requests stay fast until all transfers have ended, and that
 * every transfer ends with `expected_status`. Then discard the transfers. */
static void finish_transfers_among_small_requests(int expected_status) {
    long limit_ms = is_sanitized ? 5000 : 500;
    long started_at = now_ms();
    long slowest_ms = 0;
    int rounds = 0;

    do {
        long elapsed_ms = time_small_requests(rounds++);
        if (elapsed_ms > slowest_ms)
            slowest_ms = elapsed_ms;
        check(now_ms() < started_at + TRANSFER_TIMEOUT_MS,
              "the transfers did not end");
    } while (!transfers_have_ended());
    print_step("%d transfers took %ld ms; the slowest of %d small requests "
               "took %ld ms",
               transfer_count, now_ms() - started_at, rounds, slowest_ms);
    check(slowest_ms < limit_ms, "a small request took %ld ms", slowest_ms);

    for (int i = 0; i < transfer_count; i++)
        transfer_finish(&transfers[i], expected_status);
    transfers_teardown(NULL);
}

static void test_concurrent_transfers_do_not_starve_others(void **state) {
    enum { UPLOADS = 30, FORWARDED_DOWNLOADS = 100 };
    const struct server *non_replica = find_non_replica(KEY_FIRST_CONCURRENT);
    double view = fetch_view_number();

    (void)state;
    for (int i = 0; i < UPLOADS; i++)
        START_UPLOAD(.node = nodes[i % NODE_COUNT],
                     .key = KEY_FIRST_CONCURRENT + i, .size = medium_bytes,
                     .is_chunked = i % 2 == 1);
    finish_transfers_among_small_requests(201);

    for (int i = 0; i < FORWARDED_DOWNLOADS; i++)
        START_DOWNLOAD(.node = non_replica, .key = KEY_FIRST_CONCURRENT,
                       .size = medium_bytes);

    /* Read most of the values from a node other than the one that took them. */
    for (int i = 0; i < UPLOADS; i++)
        START_DOWNLOAD(.node = nodes[i / 2 % NODE_COUNT],
                       .key = KEY_FIRST_CONCURRENT + i, .size = medium_bytes);
    finish_transfers_among_small_requests(200);
    check_view_is_unchanged(view);
}

/* The value is just too small to be split into chunks, so each forwarded
 * response is as large as a single message can be. */
static void test_burst_of_forwarded_reads_succeeds(void **state) {
    enum { REQUESTS = 600, CONNECTIONS = 150 };
    const struct server *non_replica = find_non_replica(KEY_FORWARDED);
    double view = fetch_view_number();
    struct command_result statuses;

    (void)state;
    CHECK_UPLOAD(201, .node = nodes[0], .key = KEY_FORWARDED,
                 .size = CHUNK_BYTES - 1);

    /* curl makes one request for each number in the URL's fragment. */
    run_command(
        &statuses,
        "curl -sS --parallel --parallel-max %d -o /dev/null "
        "-w '%%{http_code}\\n' '127.0.0.1:%d/large/%d#[1-%d]' | sort -u",
        CONNECTIONS, non_replica->port, KEY_FORWARDED, REQUESTS);
    check(strcmp(statuses.out, "200\n") == 0, "got:\n%s%s", statuses.out,
          statuses.err);
    check_view_is_unchanged(view);
}

/* ---- Failures */

/* An upload, and a download of the value that it will replace, both go through
 * the node that is not a replica. Each replica in sequence is killed and
 * restarted, and both transfers must advance while it is down. */
static void test_transfers_survive_the_crash_of_each_replica(void **state) {
    const long size = LONG_TRANSFER_BYTES;
    const long step = size / (REPLICA_COUNT + 1);
    const struct server *non_replica = find_non_replica(KEY_FAILOVER);
    long offset = step;

    (void)state;
    CHECK_UPLOAD(201, .node = nodes[0], .key = KEY_FAILOVER, .size = size);
    struct transfer *download =
        START_DOWNLOAD(.node = non_replica, .key = KEY_FAILOVER, .size = size,
                       .hold_at = offset);
    struct transfer *upload =
        START_UPLOAD(.node = non_replica, .key = KEY_FAILOVER, .revision = 1,
                     .size = size, .hold_at = offset);

    for (int i = 0; i < NODE_COUNT; i++) {
        if (nodes[i] == non_replica)
            continue;
        server_kill(nodes[i]);
        offset += step;
        transfer_advance_to(download, offset);
        transfer_advance_to(upload, offset);
        server_start(nodes[i]);
        wait_for_stable_cluster();
    }
    transfer_finish(download, 200);
    transfer_finish(upload, 204);
    CHECK_DOWNLOAD(200, .node = non_replica, .key = KEY_FAILOVER, .revision = 1,
                   .size = size);
}

/* The upload stands still while its leader restarts and takes over again, so
 * the leader knows of the stored chunks only from recovery. */
static void test_upload_survives_the_restart_of_its_leader(void **state) {
    const long size = LONG_TRANSFER_BYTES;
    const struct server *non_replica = find_non_replica(KEY_FAILOVER);

    (void)state;
    CHECK_UPLOAD(204, .node = nodes[0], .key = KEY_FAILOVER, .size = 1);
    struct transfer *upload =
        START_UPLOAD(.node = non_replica, .key = KEY_FAILOVER, .revision = 2,
                     .size = size, .hold_at = size / 2);

    transfer_advance_to(upload, size / 2);
    for (int i = 0; i < NODE_COUNT; i++) {
        if (nodes[i] == non_replica)
            continue;
        server_stop(nodes[i]);
        server_start(nodes[i]);
        wait_for_stable_cluster();
    }
    transfer_finish(upload, 204);
}

/* ---- Garbage collection */

/* Return the total size of the log files of all nodes. */
static long total_log_bytes(void) {
    struct command_result du;

    run_command(&du, "du -cb %s/*/*.log | tail -n 1", sandbox.dir);
    return strtol(du.out, NULL, 10);
}

/* Every DELETE must return 204. A 404 would mean that the listing contains
 * something that is not a key, such as a chunk. */
static void delete_all_listed_keys(void) {
    struct command_result statuses;

    run_command(
        &statuses,
        "node=127.0.0.1:%d; curl -sS \"$node/?list\" | sed s,^,$node/, | "
        "xargs curl -sS -X DELETE -w '%%{http_code}\\n' | sort -u",
        nodes[0]->port);
    check(strcmp(statuses.out, "204\n") == 0, "got:\n%s", statuses.out);
}

/* Overwrite a key, so that the log of its partition is compacted repeatedly. */
static void write_garbage(struct client *c, int key) {
    enum { WRITES = 2, VALUE_BYTES = 250000 };
    char target[32];

    snprintf(target, sizeof target, "/large/%d", key);
    for (int i = 0; i < WRITES; i++)
        client_request(c, "PUT", target, NULL, pattern, VALUE_BYTES);
}

/* Wait until all logs together are smaller than one of the values was. In the
 * meantime, let `slow_download` advance just enough to stay connected. */
static void wait_for_logs_to_shrink(struct transfer *slow_download) {
    enum { INTERVAL_MS = 100, SLOW_BYTES_PER_MS = 250 };
    long timeout_ms = is_sanitized ? 240000 : 120000;
    struct client c = client_make(nodes[0]->port);
    long started_at = now_ms();
    long log_bytes = total_log_bytes();

    while (log_bytes > LONG_TRANSFER_BYTES) {
        long elapsed_ms = now_ms() - started_at;

        check(elapsed_ms < timeout_ms, "the logs still have %ld bytes",
              log_bytes);
        write_garbage(&c, KEY_ABANDONED);
        slow_download->allowed_bytes = 1 + elapsed_ms * SLOW_BYTES_PER_MS;
        sleep_ms(INTERVAL_MS);
        log_bytes = total_log_bytes();
    }
    client_free(&c);
    print_step("the logs shrank to %ld bytes in %ld ms", log_bytes,
               now_ms() - started_at);
}

/* The chunks of replaced values, deleted values and abandoned uploads must all
 * be collected. A download that is still reading them may be disconnected, but
 * must never receive a byte of another value. These checks are in one test
 * because the server keeps unused chunks for about a minute. */
static void test_unused_chunks_are_collected_safely(void **state) {
    const long size = LONG_TRANSFER_BYTES;

    (void)state;
    CHECK_UPLOAD(201, .node = nodes[0], .key = KEY_REPLACED, .size = size);
    struct transfer *held =
        START_DOWNLOAD(.node = nodes[1], .key = KEY_REPLACED, .size = size,
                       .hold_at = size / 4);
    struct transfer *slow =
        START_DOWNLOAD(.node = nodes[2], .key = KEY_REPLACED, .size = size,
                       .hold_at = 1);
    struct transfer *abandoned =
        START_UPLOAD(.node = nodes[3], .key = KEY_ABANDONED, .size = size,
                     .hold_at = size / 2);

    transfer_abort(abandoned);
    CHECK_UPLOAD(204, .node = nodes[0], .key = KEY_REPLACED, .revision = 1,
                 .size = size);
    transfer_wait(held);
    CHECK_DOWNLOAD(404, .node = nodes[0], .key = KEY_ABANDONED);

    delete_all_listed_keys();
    wait_for_logs_to_shrink(slow);
    transfer_wait(slow);
    print_step("the downloads received %ld and %ld of %ld bytes",
               (long)held->done_bytes, (long)slow->done_bytes, size);
    check(!held->is_corrupt, "the held download received wrong bytes");
    check(!slow->is_corrupt, "the slow download received wrong bytes");
}

#define transfer_test(function) \
    cmocka_unit_test_teardown(function, transfers_teardown)

int main(void) {
    const struct CMUnitTest tests[] = {
        transfer_test(test_huge_value_is_streamed_in_little_memory),
        transfer_test(test_ranges_may_cross_chunk_boundaries),
        transfer_test(test_head_reports_the_total_size),
        transfer_test(test_large_value_can_be_replaced),
        transfer_test(test_concurrent_transfers_do_not_starve_others),
        transfer_test(test_burst_of_forwarded_reads_succeeds),
        transfer_test(test_transfers_survive_the_crash_of_each_replica),
        transfer_test(test_upload_survives_the_restart_of_its_leader),
        transfer_test(test_unused_chunks_are_collected_safely),
    };

    sandbox_prefer_memory(12);
    harness_init(900);
    return cmocka_run_group_tests(tests, cluster_setup, servers_teardown);
}
