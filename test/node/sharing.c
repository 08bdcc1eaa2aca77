/*
 * sharing.c - Readers that share a large value, and reads that need no value.
 *
 * The nodes here have no timeouts. So a reader that had to wait for memory
 * would wait for ever, and a value that is kept for a moment stays. load.c
 * tests the readers of different values, and cluster/sharing.c the fetches.
 */
#include "../support/harness.h"

#include <sys/socket.h>

constexpr size_t VALUE_MAX = 16 * MIB;
constexpr int CROWD = 200;

/* Requests and the headers of logs are far less than this. */
constexpr size_t NO_VALUE_BYTES = MIB;

static char *key_of(int number) {
    return text("/large%d", number);
}

/* Start a node on which each of `count` keys has the value of its number. */
static struct node *node_run_with_values(int count) {
    struct node *node = node_run_without_timeouts("");

    for (int i = 0; i < count; i++)
        put(node, key_of(i), large_value(i));
    return node;
}

static size_t bytes_read(const struct node *node) {
    return node_statistic(node, "io", "rchar:");
}

/* Expect that the node's buffers hold so many of the largest values. */
static void expect_values_in_memory(const struct node *node, size_t count) {
    assert_in_range(node_metric(node, "buffer_bytes"), count * VALUE_MAX - MIB,
                    count * VALUE_MAX + MIB);
}

/* ---- Slow readers */

struct reader {
    FILE *connection;
    int status;
    const char *bytes; /* What it must receive. */
    size_t len;
};

static struct reader reader_of_value(const struct node *node, int number) {
    return (struct reader){download_begin(node, key_of(number), ""), 200,
                           large_value(number), VALUE_MAX - (size_t)number};
}

static struct reader reader_of_range(const struct node *node, int number,
                                     size_t first, size_t len) {
    char *range = text("Range: bytes=%zu-%zu\r\n", first, first + len - 1);

    return (struct reader){download_begin(node, key_of(number), range), 206,
                           large_value(number) + first, len};
}

static void reader_finish(struct reader r) {
    expect_body(http_finish(r.connection), r.status, r.bytes, r.len);
}

/* Begin the readers of value 0. All but the first `whole_count` want a range,
 * which is more than the buffers of a socket hold. */
static void crowd_begin(const struct node *node, struct reader crowd[CROWD],
                        size_t whole_count) {
    for (size_t i = 0; i < CROWD; i++) {
        if (i < whole_count)
            crowd[i] = reader_of_value(node, 0);
        else
            crowd[i] = reader_of_range(node, 0, i * 40000, 8 * MIB);
    }
}

/* Let most of the readers hang up, among them the first, and the others end. */
static void crowd_finish(struct reader crowd[CROWD]) {
    for (int i = 0; i < CROWD; i++) {
        if (i % 25 == 24)
            reader_finish(crowd[i]);
        else
            fclose(crowd[i].connection);
    }
}

static void expect_large_values_to_pass(const struct node *node) {
    char *value = random_text(MIB, 100);

    put(node, "/other", value);
    expect_read(node, "/other", value);
}

/* There is a round with whole values, and one with ranges. */
TEST_CASE(slow_readers_of_one_version_count_once) {
    const size_t whole_counts[] = {CROWD, 0};
    struct node *node = node_run_with_values(1);
    struct reader crowd[CROWD];

    for (size_t i = 0; i < COUNT(whole_counts); i++) {
        size_t before = bytes_read(node);

        crowd_begin(node, crowd, whole_counts[i]);
        expect_values_in_memory(node, 1);
        assert_in_range(bytes_read(node) - before, 0,
                        VALUE_MAX + NO_VALUE_BYTES);
        expect_large_values_to_pass(node);
        crowd_finish(crowd);
        WAIT_UNTIL(node_metric(node, "buffer_bytes") == 0);
    }
}

TEST_CASE(hot_value_of_any_size_is_not_read_for_each_reader) {
    const size_t sizes[] = {8 * KIB, 60 * KIB, 70 * KIB};
    struct node *node = node_run_without_timeouts("");

    for (size_t i = 0; i < COUNT(sizes); i++) {
        char *value = random_text(sizes[i], 1);

        put(node, "/key", value);
        size_t before = bytes_read(node);
        for (int j = 0; j < CROWD; j++)
            expect_read(node, "/key", value);
        assert_in_range(bytes_read(node) - before, 0, NO_VALUE_BYTES);
    }
}

/* The small values must not take the memory in which the large one is kept. */
TEST_CASE(cold_reads_do_not_displace_a_hot_value) {
    enum { KEYS = 1000 };
    struct node *node = node_run_with_values(1);

    http_expect_many(node, "PUT /cold", "1", KEYS, 200);
    http_expect_many(node, "GET /cold", nullptr, KEYS, 200);
    expect_read(node, key_of(0), large_value(0));
    size_t before = bytes_read(node);
    http_expect_many(node, "GET /cold", nullptr, KEYS, 200);
    expect_read(node, key_of(0), large_value(0));
    assert_in_range(bytes_read(node) - before, 0, NO_VALUE_BYTES);
}

TEST_CASE(crowd_beside_24_slow_values_holds_up_nobody) {
    enum { OTHERS = 24, LAST = OTHERS + 2 };
    struct node *node = node_run_with_values(LAST + 1);
    struct reader crowd[CROWD], others[LAST + 1];

    for (int i = 1; i <= OTHERS; i++)
        others[i] = reader_of_value(node, i);
    crowd_begin(node, crowd, CROWD / 2);
    expect_values_in_memory(node, OTHERS + 1);
    expect_large_values_to_pass(node);

    /* Two more values take the last memory for downloads. A version that is in
     * memory needs no room. */
    for (int i = OTHERS + 1; i <= LAST; i++)
        others[i] = reader_of_value(node, i);
    reader_finish(reader_of_value(node, 0));
    expect_values_in_memory(node, LAST + 1);

    crowd_finish(crowd);
    for (int i = 1; i <= LAST; i++)
        fclose(others[i].connection);
}

/* Memory is short whenever value 0 is in it, but its readers need no more. */
TEST_CASE(crowd_that_resumes_one_by_one_shares_its_value) {
    enum { OTHERS = 26, RESUMERS = 20 };
    struct node *node = node_run_with_values(OTHERS + 1);
    struct reader resumers[RESUMERS], others[OTHERS];

    for (int i = 0; i < OTHERS; i++)
        others[i] = reader_of_value(node, i + 1);
    for (int i = 0; i < RESUMERS; i++) {
        resumers[i] = reader_of_range(node, 0, MIB, 15 * MIB);
        http_expect(node, "GET /_health", "", nullptr, 200);
    }
    assert_in_range(node_metric(node, "buffer_bytes"), 0,
                    (OTHERS + 2) * VALUE_MAX);

    for (int i = 0; i < RESUMERS; i++)
        reader_finish(resumers[i]);
    for (int i = 0; i < OTHERS; i++)
        fclose(others[i].connection);
}

/* The ranges are more than the buffers of a socket hold. */
TEST_CASE(range_holds_its_whole_value_until_it_is_sent) {
    enum { VALUES = 5 };
    struct node *node = node_run_with_values(VALUES);
    struct reader readers[VALUES];

    for (int i = 0; i < VALUES; i++)
        readers[i] = reader_of_range(node, i, (size_t)i * 100001, 9 * MIB);
    expect_values_in_memory(node, VALUES);

    /* The connections stay open, and must still give their memory back. */
    for (int i = 0; i < VALUES; i++)
        expect_body(http_receive(readers[i].connection, false), 206,
                    readers[i].bytes, readers[i].len);
    WAIT_UNTIL(node_metric(node, "buffer_bytes") == 0);
    for (int i = 0; i < VALUES; i++)
        fclose(readers[i].connection);
}

/* The second reader's value must outlast both the first reader and the moment
 * for which a node keeps a value that nobody uses. */
TEST_CASE(value_outlasts_the_reader_that_has_asked_first) {
    struct node *node = node_run_with_values(2);
    struct reader first = reader_of_value(node, 0);
    struct reader second = reader_of_value(node, 0);

    fclose(first.connection);
    pass_time(10);
    expect_read(node, key_of(1), large_value(1));
    reader_finish(second);
    WAIT_UNTIL(node_metric(node, "buffer_bytes") == 0);
}

/* ---- Values that change while they are sent */

TEST_CASE(download_keeps_its_version_and_the_next_reader_gets_the_new_one) {
    struct node *node = node_run_with_values(1);
    char *key = key_of(0);
    struct reader oldest = reader_of_value(node, 0);
    struct reader range = reader_of_range(node, 0, MIB, 12 * MIB);

    /* Only the version tells this value from the first. */
    char *same_size = repeated('v', VALUE_MAX);
    put(node, key, same_size);
    struct reader newer = {download_begin(node, key, ""), 200, same_size,
                           VALUE_MAX};
    put(node, key, "small");
    expect_read(node, key, "small");
    put(node, key, large_value(1));
    expect_read(node, key, large_value(1));

    reader_finish(oldest);
    reader_finish(range);
    reader_finish(newer);
}

TEST_CASE(download_outlasts_a_delete_and_the_compaction_of_its_log) {
    struct node *node = node_run_with_values(1);
    struct reader reader = reader_of_value(node, 0);

    put(node, key_of(0), nullptr);
    expect_read(node, key_of(0), nullptr);
    http_expect(node, "HEAD /large0", "", nullptr, 404);
    WITHIN_MINUTES(1, node_metric(node, "log_bytes") < MIB);
    expect_read(node, key_of(0), nullptr);
    reader_finish(reader);
}

/* The compaction moves the value within its log, and keeps its version. */
TEST_CASE(readers_before_and_after_a_compaction_share_their_value) {
    struct node *node = node_run_without_timeouts("");
    char *key = put_into_log(node, 0, 3, large_value(0));
    FILE *before = download_begin(node, key, "");

    put(node, key_in_log(0, 0), nullptr);
    put(node, key_in_log(0, 1), nullptr);
    WITHIN_MINUTES(1, node_metric(node, "log_bytes") < VALUE_MAX + MIB);
    FILE *after = download_begin(node, key, "");
    expect_values_in_memory(node, 1);
    expect_body(http_finish(before), 200, large_value(0), VALUE_MAX);
    expect_body(http_finish(after), 200, large_value(0), VALUE_MAX);
}

TEST_CASE(download_outlasts_the_expiry_of_its_value) {
    struct node *node = node_run_without_timeouts("");

    http_expect(node, "PUT /large0", "TTL: 100\r\n", large_value(0), 200);
    struct reader reader = reader_of_value(node, 0);
    node_fault(node, "wrong-clock", true);
    expect_read(node, key_of(0), nullptr);
    reader_finish(reader);
}

/* The time of day jumps by two minutes, within the moment for which the node
 * keeps both values. */
TEST_CASE(kept_value_is_judged_by_the_time_of_its_new_reader) {
    struct node *node = node_run_without_timeouts("");

    http_expect(node, "PUT /sooner", "TTL: 100\r\n", large_value(0), 200);
    http_expect(node, "PUT /later", "TTL: 1000\r\n", large_value(1), 200);
    expect_read(node, "/sooner", large_value(0));
    expect_read(node, "/later", large_value(1));
    size_t before = bytes_read(node);

    node_fault(node, "wrong-clock", true);
    expect_read(node, "/sooner", nullptr);
    struct response later = http(node, "GET /later", "", nullptr);
    assert_in_range(strtol(response_header(later, "TTL"), nullptr, 10), 1, 880);
    expect_body(later, 200, large_value(1), VALUE_MAX - 1);
    assert_in_range(bytes_read(node) - before, 0, NO_VALUE_BYTES);
}

/* ---- Reads without a value */

/* The time of day is ahead only during these requests. A start would otherwise
 * replace the expired value by a tombstone. */
static void expect_responses_without_reading(const struct node *node,
                                             const char *etag) {
    char *if_none_match = text("If-None-Match: %s\r\n", etag);
    size_t before = bytes_read(node);

    node_fault(node, "wrong-clock", true);
    struct response head = http_expect(node, "HEAD /key", "", nullptr, 200);
    assert_string_equal(response_header(head, "Content-Length"), "16777216");
    assert_string_equal(response_header(head, "Content-Type"), "a/b; c=d");
    assert_string_equal(response_header(head, "ETag"), etag);
    assert_in_range(strtol(response_header(head, "TTL"), nullptr, 10), 1, 880);

    http_expect(node, "GET /key", if_none_match, nullptr, 304);
    http_expect(node, "GET /key", "If-Match: \"x\"\r\n", nullptr, 412);
    struct response beyond = http_expect(
        node, "GET /key", "Range: bytes=16777216-\r\n", nullptr, 416);
    assert_string_equal(response_header(beyond, "Content-Range"),
                        "bytes */16777216");
    expect_read(node, "/expired", nullptr);
    assert_in_range(bytes_read(node) - before, 0, NO_VALUE_BYTES);
    node_fault(node, "wrong-clock", false);
}

TEST_CASE(head_304_412_416_and_404_read_no_value_even_after_a_restart) {
    struct node *node = node_run_without_timeouts("");
    const char *headers = "Content-Type: a/b; c=d\r\nTTL: 1000\r\n";
    struct response written =
        http_expect(node, "PUT /key", headers, large_value(0), 200);
    char *etag = response_header(written, "ETag");

    http_expect(node, "PUT /expired", "TTL: 100\r\n", large_value(1), 200);
    expect_responses_without_reading(node, etag);
    node_restart(node);
    expect_responses_without_reading(node, etag);

    /* The counter does show a read. */
    size_t before = bytes_read(node);
    expect_read(node, "/key", large_value(0));
    assert_true(bytes_read(node) - before >= VALUE_MAX);
}

/* ---- Pipelining */

/* A response must not begin before the last byte of the value before it. The
 * client's side ends after its requests, which must not cut them short. */
TEST_CASE(pipelined_large_responses_arrive_whole_and_in_order) {
    struct node *node = node_run_with_values(2);
    FILE *client = http_connect(node);

    http_send(client, "GET /large0", "", nullptr, 0);
    http_send(client, "HEAD /large0", "", nullptr, 0);
    http_send(client, "GET /large1", "Range: bytes=1000-\r\n", nullptr, 0);
    http_send(client, "GET /large1", "Range: bytes=5-9\r\n", nullptr, 0);
    http_send(client, "GET /large0", "", nullptr, 0);
    http_send(client, "PUT /large0", "", "new", 3);
    http_send(client, "GET /large0", "", nullptr, 0);
    http_send(client, "GET /large1", "Connection: close\r\n", nullptr, 0);
    shutdown(fileno(client), SHUT_WR);

    expect_body(http_receive(client, false), 200, large_value(0), VALUE_MAX);
    expect_body(http_receive(client, true), 200, "", 0);
    expect_body(http_receive(client, false), 206, large_value(1) + 1000,
                VALUE_MAX - 1001);
    expect_body(http_receive(client, false), 206, large_value(1) + 5, 5);
    expect_body(http_receive(client, false), 200, large_value(0), VALUE_MAX);
    expect_body(http_receive(client, false), 200, "", 0);
    expect_body(http_receive(client, false), 200, "new", 3);
    expect_body(http_receive(client, false), 200, large_value(1),
                VALUE_MAX - 1);
    assert_int_equal(fgetc(client), EOF);
}
