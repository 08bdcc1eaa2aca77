/*
 * sharing.c - Readers that share a fetch, and reads that move no value.
 *
 * Unless a test says otherwise, its key is on b, c and d, and its clients ask
 * node a, which has no copy. node/sharing.c tests the memory of the readers.
 */
#include "../support/cluster.h"

#include <sys/socket.h>

constexpr size_t VALUE_MAX = 16 * MIB;
constexpr int READERS = 40;

/* This is more than a fault of stalled-values lets pass, but quick to move. */
constexpr size_t VALUE_BYTES = 2 * MIB;

/* Return a value of VALUE_BYTES. Each number has another. */
static char *value_of(int number) {
    return text("%.*s", (int)VALUE_BYTES, large_value(number));
}

static double live_bytes(char name) {
    return node_metric(node_named(name), "live_bytes");
}

/* Start four nodes, and return a key whose value is on all of b, c and d. */
static char *cluster_start_with(const char *value) {
    cluster_start("abcd");
    char *key = key_placed("bcd", "a");

    put(a, key, value);
    for (const char *name = "bcd"; *name != '\0'; name++)
        WAIT_UNTIL(live_bytes(*name) >= (double)strlen(value));
    return key;
}

/* Return once node a has begun the reads of so many clients. */
static void readers_begin(FILE *readers[READERS], const char *key) {
    for (int i = 0; i < READERS; i++)
        readers[i] = http_start(a, text("GET %s", key), "", nullptr);
    http_expect(a, "GET /_health", "", nullptr, 200);
}

static void readers_finish(FILE *readers[READERS], const char *value) {
    for (int i = 0; i < READERS; i++)
        expect_body(http_finish(readers[i]), 200, value, strlen(value));
}

/* ---- One fetch */

/* A busy machine can make a holder so slow that node a asks the other two as
 * well. The readers of the first version are still there beside the second. */
TEST_CASE(node_without_a_copy_fetches_each_version_once) {
    char *key = cluster_start_with(large_value(0));
    FILE *readers[2][READERS];

    for (size_t version = 0; version < COUNT(readers); version++) {
        size_t before = cluster_io("a", "rchar:");

        if (version > 0)
            put(b, key, large_value((int)version));

        /* Half of the readers come during the fetch, and half after it. */
        for (int i = 0; i < READERS; i++) {
            readers[version][i] =
                http_start(a, text("GET %s", key), "", nullptr);
            if (i >= READERS / 2)
                assert_true(http_has_input(readers[version][i], PATIENCE_MS));
        }
        assert_in_range(cluster_io("a", "rchar:") - before, VALUE_MAX - MIB,
                        (version + 1) * 3 * VALUE_MAX + MIB);
        assert_in_range(node_metric(a, "buffer_bytes"), 0,
                        (version + 1) * VALUE_MAX + MIB);
    }
    readers_finish(readers[0], large_value(0));
    readers_finish(readers[1], large_value(1));
}

/* ---- Fetches that stall or fail while many readers wait */

static void holders_stall(bool is_on) {
    for (const char *name = "bcd"; *name != '\0'; name++)
        node_fault(node_named(*name), "stalled-values", is_on);
}

/* Return a holder that has tried to send its value, or null if none has. */
static struct node *stalled_holder(void) {
    for (const char *name = "bcd"; *name != '\0'; name++) {
        if (access(text("%c.stalled-values.met", *name), F_OK) == 0)
            return node_named(*name);
    }
    return nullptr;
}

/* Only a reset tells the node at once that a client has gone. The HEAD takes
 * the node through a few iterations of its loop. */
static void readers_hang_up(FILE **readers, int count, const char *key) {
    struct linger reset = {.l_onoff = 1};

    for (int i = 0; i < count; i++) {
        int fd = fileno(readers[i]);

        setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
        fclose(readers[i]);
    }
    http_expect(a, text("HEAD %s", key), "", nullptr, 200);
}

TEST_CASE(fetch_goes_on_if_its_first_reader_hangs_up) {
    char *key = cluster_start_with(value_of(0));
    FILE *readers[READERS];

    holders_stall(true);
    FILE *first = http_start(a, text("GET %s", key), "", nullptr);
    WAIT_UNTIL(stalled_holder() != nullptr);
    readers_begin(readers, key);
    http_expect(a, text("HEAD %s", key), "", nullptr, 200);

    readers_hang_up(&first, 1, key);
    holders_stall(false);
    readers_finish(readers, value_of(0));
}

/* Each crowd gives up before the value has arrived. If each began a new fetch,
 * the holders would have to send the value for each of them. As it is, node a
 * asks each of the three holders at most once. */
TEST_CASE(impatient_readers_do_not_make_the_fetch_start_over) {
    char *key = cluster_start_with(value_of(0));
    FILE *readers[READERS];
    size_t before = cluster_io("a", "rchar:");

    holders_stall(true);
    for (int crowd = 0; crowd < 6; crowd++) {
        readers_begin(readers, key);
        WAIT_UNTIL(node_metric(a, "buffer_bytes") >= VALUE_BYTES);
        readers_hang_up(readers, READERS, key);
        assert_true(node_metric(a, "buffer_bytes") >= VALUE_BYTES);
    }
    readers_begin(readers, key);
    holders_stall(false);
    readers_finish(readers, value_of(0));
    assert_in_range(cluster_io("a", "rchar:") - before, VALUE_BYTES,
                    3 * VALUE_BYTES + MIB);
}

/* The holder that node a has chosen gets the signal before it sends a byte. */
static void expect_value_from_another_holder(int signal_number) {
    char *key = cluster_start_with(value_of(0));
    FILE *readers[READERS];

    holders_stall(true);
    readers_begin(readers, key);
    WAIT_UNTIL(stalled_holder() != nullptr);
    struct node *source = stalled_holder();
    if (signal_number == SIGKILL)
        node_kill(source);
    else
        kill(source->pid, signal_number);
    holders_stall(false);
    readers_finish(readers, value_of(0));
}

TEST_CASE(readers_get_their_value_if_its_holder_is_killed) {
    expect_value_from_another_holder(SIGKILL);
}

TEST_CASE(readers_get_their_value_if_its_holder_is_frozen) {
    expect_value_from_another_holder(SIGSTOP);
}

/* The late reader joins a fetch that will fail before the reader's own time is
 * up. The others fail with that fetch, for which no buffers are to blame. */
TEST_CASE(fetch_that_fails_costs_only_the_readers_whose_time_is_up) {
    char *key = cluster_start_with(value_of(0));
    FILE *readers[READERS];

    holders_stall(true);
    readers_begin(readers, key);
    WAIT_UNTIL(stalled_holder() != nullptr);
    pass_time(4);
    FILE *late = http_start(a, text("GET %s", key), "", nullptr);

    for (int i = 0; i < READERS; i++) {
        struct response failure = http_finish(readers[i]);

        assert_int_equal(failure.status, 503);
        assert_non_null(strstr(failure.body, "cannot serve partition"));
        assert_string_equal(response_header(failure, "Retry-After"), "");
    }
    holders_stall(false);
    expect_body(http_finish(late), 200, value_of(0), VALUE_BYTES);
    WAIT_UNTIL(node_metric(a, "buffer_bytes") == 0);
}

/* A new value has reached only b, which dies before it can send that to anyone.
 * While d is frozen, the readers' quorum is b and c. */
TEST_CASE(readers_get_the_older_value_if_the_only_holder_is_killed) {
    char *key = cluster_start_with(value_of(0));
    FILE *readers[READERS];

    node_fault(b, "stalled-values", true);
    http_start(b, text("PUT %s", key), "",
               text("%s%s", value_of(1), value_of(2)));
    WAIT_UNTIL(live_bytes('b') >= 2 * VALUE_BYTES);
    kill(d->pid, SIGSTOP);
    readers_begin(readers, key);
    WAIT_UNTIL(node_metric(a, "buffer_bytes") >= 2 * VALUE_BYTES);

    node_kill(b);
    kill(d->pid, SIGCONT);
    readers_finish(readers, value_of(0));
}

/* The slow readers take all of a's memory for downloads. Once b is down, only a
 * can give c what it lacks. */
TEST_CASE(slow_readers_do_not_hold_up_a_repair) {
    FILE *readers[27];

    cluster_start("abc");
    node_kill(c);
    for (size_t i = 0; i < COUNT(readers); i++)
        WAIT_UNTIL(http_status(a, text("PUT /%zu", i), large_value(0)) == 200);
    for (size_t i = 0; i < COUNT(readers); i++)
        readers[i] = download_begin(a, text("/%zu", i), "");
    node_kill(b);
    node_start(c);
    WAIT_UNTIL(live_bytes('c') >= VALUE_MAX);
    assert_in_range(node_metric(a, "buffer_bytes"), COUNT(readers) * VALUE_MAX,
                    SIZE_MAX);
    for (size_t i = 0; i < COUNT(readers); i++)
        fclose(readers[i]);
}

/* ---- Reads without a value */

/* These requests need no value of a key that exists. */
static const struct question {
    const char *method, *headers;
    int status;
} questions[] = {{"HEAD", "", 200},
                 {"GET", "If-None-Match: *\r\n", 304},
                 {"GET", "If-Match: \"x\"\r\n", 412},
                 {"GET", "Range: bytes=99999999-\r\n", 416}};

/* Ask those questions through each node, and return true if the nodes have read
 * and written less than a value meanwhile. Scrubbing or a repair may spoil one
 * attempt. The pause ends the time for which a node keeps a fetched value. */
static bool questions_are_cheap(const char *key) {
    pass_time(2);
    size_t before = cluster_io("abcd", "rchar:") + cluster_io("abcd", "wchar:");

    for (const char *name = "abcd"; *name != '\0'; name++) {
        for (size_t i = 0; i < COUNT(questions); i++)
            http_expect(node_named(*name),
                        text("%s %s", questions[i].method, key),
                        questions[i].headers, nullptr, questions[i].status);
    }
    size_t after = cluster_io("abcd", "rchar:") + cluster_io("abcd", "wchar:");
    return after - before < VALUE_BYTES / 2;
}

TEST_CASE(head_304_412_and_416_move_no_value_even_after_a_restart) {
    char *key = cluster_start_with(value_of(0));

    WAIT_UNTIL(questions_are_cheap(key));
    cluster_kill("abcd");
    cluster_add("abcd");
    WAIT_UNTIL(questions_are_cheap(key));
}

/* Only a's clock says that the value has expired, so the replicas keep it. If
 * node a fetched the value, it would wait for the stalled holders in vain. */
TEST_CASE(expired_value_is_not_fetched) {
    char *key = cluster_start_with("old");

    http_expect(a, text("PUT %s", key), "TTL: 40\r\n", value_of(0), 200);
    for (const char *name = "bcd"; *name != '\0'; name++)
        WAIT_UNTIL(live_bytes(*name) >= VALUE_BYTES);
    node_fault(a, "fast-clock", true);
    holders_stall(true);
    expect_read(a, key, nullptr);
    http_expect(b, text("HEAD %s", key), "", nullptr, 200);
}

/* The key is on a, b and c. Node c has missed the write, and b is down. Until
 * a's value can get to c, no response may show that the key exists. */
TEST_CASE(read_that_needs_no_value_still_waits_for_its_write_back) {
    FILE *clients[COUNT(questions)];

    cluster_start("abc");
    node_kill(c);
    put(a, "/key", value_of(0));
    node_kill(b);
    node_fault(a, "stalled-values", true);
    node_start(c);
    WAIT_UNTIL(is_ready(a));

    for (size_t i = 0; i < COUNT(questions); i++)
        clients[i] =
            http_start(i % 2 == 0 ? a : c, text("%s /key", questions[i].method),
                       questions[i].headers, nullptr);
    sleep_ms(MOMENT_MS / 2);
    for (size_t i = 0; i < COUNT(questions); i++)
        assert_false(http_has_input(clients[i], 0));

    node_fault(a, "stalled-values", false);
    for (size_t i = 0; i < COUNT(questions); i++)
        assert_int_equal(http_receive(clients[i], i == 0).status,
                         questions[i].status);
    assert_true(live_bytes('c') >= VALUE_BYTES);
}
