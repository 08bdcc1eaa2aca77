/*
 * cluster_reads.c - A node tells the kernel in advance what it will read.
 *
 * We do not time anything. The fault traced-reads writes a letter for each call
 * on a file: "a" for advice, "h" for a read of pages that were advised, and "m"
 * for any other read. So "aaahhh" means that three reads have overlapped.
 */
#include "cluster.h"

#define READERS 32

static void traced_node_start(void) {
    a = node_new("a");
    a->can_have_faults = true;
    node_start(a);
}

/* Have the reads of node a traced from now on. */
static void trace_begin(void) {
    file_write("a.trace", "", 0);
    node_fault(a, "traced-reads", true);
}

static char *trace_read(void) {
    return file_read("a.trace", NULL);
}

/* Let the node receive reads of random keys at one moment. Return the trace. */
static char *trace_of_burst(int key_count, const char *headers, int status) {
    FILE *readers[READERS];

    trace_begin();
    kill(a->pid, SIGSTOP);
    for (int i = 0; i < READERS; i++) {
        char *line = text("GET /key%ld", random() % key_count);
        readers[i] = http_start(a->port, line, headers, NULL);
    }
    kill(a->pid, SIGCONT);

    for (int i = 0; i < READERS; i++)
        assert_int_equal(request_end(readers[i]).status, status);
    return trace_read();
}

/* A turn may end in the middle of a burst, so we allow several attempts. */
TEST_CASE(reads_of_many_clients_overlap) {
    enum { KEYS = 1000 };

    traced_node_start();
    http_expect_many(a->port, "PUT /key", repeated('v', 50000), KEYS, 201);
    assert_string_equal(trace_of_burst(KEYS, "If-None-Match: *\r\n", 304), "");
    WAIT_UNTIL(strstr(trace_of_burst(KEYS, "", 200), "aaaaaaaahhhhhhhh"));
}

/* The kernel reads ahead by itself, but only forwards. */
TEST_CASE(only_reads_in_the_order_of_writing_get_no_advice) {
    enum { KEYS = 320 };

    traced_node_start();
    for (int i = 0; i < KEYS; i++)
        put(a, text("/key%d", i), "value");
    trace_begin();
    for (int i = 0; i < KEYS; i++)
        expect_read(a, text("/key%d", i), "value");
    assert_in_range(occurrences(trace_read(), "a"), 0, PARTITIONS);

    trace_begin();
    for (int i = KEYS - 1; i >= 0; i--)
        expect_read(a, text("/key%d", i), "value");
    assert_int_equal(occurrences(trace_read(), "a"), KEYS);
}

/* Each value takes nine pieces of advice. */
TEST_CASE(disk_is_not_asked_for_all_large_values_at_once) {
    enum { KEYS = 64, PIECES = 9, VALUES_MAX = 9 };

    traced_node_start();
    http_expect_many(a->port, "PUT /key", repeated('v', MIB), KEYS, 201);
    char *trace = trace_of_burst(KEYS, "", 200);
    assert_non_null(strchr(trace, 'h'));
    assert_null(strstr(trace, repeated('a', PIECES * VALUES_MAX)));
}

TEST_CASE(forwarded_read_is_prefetched) {
    cluster_create();
    a->can_have_faults = true;
    cluster_add("abcd");
    char *key = "/key";
    for (int i = 0; rank_of(a, key) != 0 || rank_of(d, key) >= 0; i++)
        key = text("/key%d", i);
    put(a, key, "value");

    trace_begin();
    expect_read(d, key, "value");
    assert_string_equal(trace_read(), "ah");
}

/* The log has 3 MB, and we prefetch from its second MiB on. */
TEST_CASE(recovery_prefetches_what_lies_ahead) {
    enum { RECORDS = 100 };

    traced_node_start();
    for (int i = 0; i < RECORDS; i++)
        put(a, "/key", repeated('v', 30000));
    trace_begin();
    node_restart(a);
    assert_in_range(occurrences(trace_read(), "h"), RECORDS / 2, 2 * RECORDS);
}
