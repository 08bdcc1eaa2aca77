/*
 * deadlines.c - How long requests wait for a limit, and in what order.
 *
 * These tests need no flood. A disk that hangs keeps a window full, and a few
 * slow uploads take all the memory that is meant for large values.
 */
#include "harness.h"

#define TIMEOUT_MS  5000
#define LATENESS_MS 2000 /* A busy machine may respond so much too late. */
#define SMALL_MAX   65536

static struct node *node;

static void start_node(void) {
    node = node_new("a");
    node->can_have_faults = true;
    node_start(node);
}

/* Each response takes an iteration, in which the node also reads up to 64 KiB
 * from each older connection. */
static void await_reading(void) {
    for (int i = 0; i < 4; i++)
        http_expect(node->port, "GET /_health", "", NULL, 200);
}

/* Expect 503, five seconds after the request was sent. */
static void expect_shed(FILE *client, int64_t sent_at) {
    struct response response = http_receive(client, false);

    assert_int_equal(response.status, 503);
    assert_string_equal(response_header(response, "Retry-After"), "1");
    assert_in_range(now_ms() - sent_at, TIMEOUT_MS, TIMEOUT_MS + LATENESS_MS);
}

/* Expect that writes to one key have been applied in this order. */
static void expect_order(FILE **writers, size_t count) {
    const char *previous = "";

    for (size_t i = 0; i < count; i++) {
        char *etag = response_header(http_receive(writers[i], false), "ETag");

        EXPECT(strcmp(etag, previous) > 0, "write %zu is out of order", i);
        previous = etag;
    }
}

/* ---- A full window */

TEST_CASE(writes_wait_in_the_order_of_their_arrival) {
    FILE *writers[8];

    start_node();
    node_fault(node, "hanging-sync", true);
    for (size_t len = 0; len < 4 * MIB; len += SMALL_MAX)
        http_start(node->port, "PUT /key", "", repeated('v', SMALL_MAX));
    WAIT_UNTIL(node_metric(node, "log_bytes") > 4 * MIB);

    for (size_t i = 0; i < COUNT(writers); i++) {
        writers[i] = http_start(node->port, "PUT /key", "", "1");
        await_reading();
    }
    WAIT_UNTIL(node_metric(node, "overloaded") == 1);
    node_fault(node, "hanging-sync", false);
    expect_order(writers, COUNT(writers));
}

/* Each large value fills its window. The second begins when the first has timed
 * out, and is committed when its first five seconds are over. */
TEST_CASE(write_has_five_seconds_to_begin_and_five_to_commit) {
    const char *value = repeated('v', 4 * MIB);

    start_node();
    node_fault(node, "hanging-sync", true);
    FILE *first = http_start(node->port, "PUT /1", "", value);
    WAIT_UNTIL(node_metric(node, "disk_slow") == 1);
    FILE *second = http_start(node->port, "PUT /2", "", value);
    WAIT_UNTIL(node_metric(node, "overloaded") == 1);
    int64_t sent_at = now_ms();
    FILE *third = http_start(node->port, "PUT /3", "", value);

    /* A small value does not wait for them. */
    http_start(node->port, "PUT /4", "", "small");
    WAIT_UNTIL(shell("grep -q small a/*.log") == 0);
    assert_false(http_has_input(first, 0));

    assert_int_equal(http_receive(first, false).status, 504);
    expect_shed(third, sent_at);
    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_receive(second, false).status, 201);
    http_expect(node->port, "GET /3", "", NULL, 404);
}

/* ---- The line for admission */

/* Start a node with the key "large", and four slow uploads that take all its
 * memory for large values. Return the pid of one of them. */
static pid_t start_node_with_slow_uploads(void) {
    pid_t pid = 0;

    start_node();
    http_expect(node->port, "PUT /large", "", repeated('v', SMALL_MAX + 1),
                201);
    file_write("value", repeated('v', 16 * MIB), 16 * MIB);
    for (int i = 0; i < 4; i++)
        pid = process_start("exec curl -s --noproxy '*' --limit-rate 50k"
                            " -T value 127.0.0.1:%d/slow",
                            node->port);

    /* They have been admitted when a large read has to wait. */
    WAIT_UNTIL(shell("curl -sm 1 --noproxy '*' -o value.out 127.0.0.1:%d/large",
                     node->port) != 0);
    return pid;
}

TEST_CASE(slow_uploads_get_large_reads_shed_but_not_small_ones) {
    start_node_with_slow_uploads();
    int64_t sent_at = now_ms();
    FILE *reader = http_start(node->port, "GET /large", "", NULL);

    http_expect(node->port, "PUT /small", "", repeated('v', SMALL_MAX), 201);
    http_expect(node->port, "GET /small", "", NULL, 200);
    assert_false(http_has_input(reader, 0));

    double shed_count = node_metric(node, "overloaded_total");
    expect_shed(reader, sent_at);
    assert_int_equal(node_metric(node, "overloaded_total"), shed_count + 1);

    /* A node that stops does not leave its line without a response. */
    reader = http_start(node->port, "GET /large", "", NULL);
    await_reading();
    node_stop(node);
    assert_int_equal(http_receive(reader, false).status, 503);
}

/* The read is admitted after three seconds, and then waits for a commit. */
TEST_CASE(large_read_keeps_its_deadline_when_it_is_admitted) {
    pid_t upload = start_node_with_slow_uploads();
    int64_t sent_at = now_ms();
    FILE *reader = http_start(node->port, "GET /large", "", NULL);

    assert_false(http_has_input(reader, 3000));
    node_fault(node, "hanging-sync", true);
    http_start(node->port, "PUT /large", "", "1");
    await_reading();
    kill(upload, SIGKILL);
    expect_shed(reader, sent_at);
}

/* A chunked upload is admitted for 16 MiB, so these go one at a time. */
TEST_CASE(large_uploads_wait_in_order_and_without_a_deadline) {
    const char *body = text("11000\r\n%s\r\n0\r\n\r\n", repeated('v', 0x11000));
    pid_t upload = start_node_with_slow_uploads();
    FILE *writers[4];

    /* They connect in the opposite order. */
    for (size_t i = COUNT(writers); i > 0; i--)
        writers[i - 1] = http_start(node->port, "PUT /key",
                                    "Transfer-Encoding: chunked\r\n", NULL);
    for (size_t i = 0; i < COUNT(writers); i++) {
        http_print(writers[i], body);
        await_reading();
    }
    assert_false(http_has_input(writers[0], TIMEOUT_MS + 500));
    kill(upload, SIGKILL);
    expect_order(writers, COUNT(writers));
}

/* ---- A frozen node */

TEST_CASE(node_that_has_stood_still_in_a_read_says_so_and_goes_on) {
    start_node();
    http_expect(node->port, "PUT /large", "", repeated('v', MIB), 201);
    node_fault(node, "hanging-read", true);
    FILE *reader = http_start(node->port, "GET /large", "", NULL);
    assert_false(http_has_input(reader, TIMEOUT_MS));
    node_fault(node, "hanging-read", false);

    reader = http_start(node->port, "GET /large", "", NULL);
    assert_true(http_has_input(reader, LATENESS_MS));
    assert_int_equal(http_receive(reader, false).status, 200);
    assert_int_not_equal(node_logged(node, "has stood still for"), 0);
}
