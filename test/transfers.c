/*
 * transfers.c - Large values, and clients that are slow or that stall.
 *
 * A node holds a value in memory while it travels. No number of clients may
 * make that memory grow without bound, or keep other clients from being served.
 */
#include "harness.h"

#include <pthread.h>
#include <sys/socket.h>
#include <sys/time.h>

#define VALUE_MAX (16 * MIB)
#define CLIENTS   30

/* Random bytes. Each client's value begins at a different one. */
static char noise[VALUE_MAX + CLIENTS];

/* Return a number from /proc/PID/FILE, which only Linux has. */
static size_t node_statistic(const struct node *node, const char *file,
                             const char *label) {
    char *path = text("/proc/%d/%s", (int)node->pid, file);
    const char *found = strstr(file_read(path, NULL), label);

    if (found == NULL)
        test_skip(text("there is no %s", path));
    return strtoul(found + strlen(label), NULL, 10);
}

/* AddressSanitizer would otherwise keep 256 MiB of freed memory. */
static struct node *node_for_measuring(void) {
    struct node *node = node_new("a");

    node->prefix = "env ASAN_OPTIONS=$ASAN_OPTIONS:quarantine_size_mb=1";
    node->flags = "-sync second";
    node_start(node);
    return node;
}

/* ThreadSanitizer multiplies the memory that a process uses. */
static void expect_bounded_memory(const struct node *node) {
    if (shell("grep -q __tsan_init \"$ESTORAJE\"") != 0)
        assert_in_range(node_statistic(node, "status", "VmHWM:") / 1024, 1,
                        300);
}

static int upload(int port, const char *line, const char *value, size_t len) {
    FILE *connection = http_connect(port);

    http_send(connection, line, "", value, len);
    int status = http_receive(connection, false).status;
    fclose(connection);
    return status;
}

/* Return whether the response has this value, and free the response. */
static bool is_value(struct response response, const char *value, size_t len) {
    bool is_equal = response.len == len && !memcmp(response.body, value, len);

    response_free(response);
    return response.status == 200 && is_equal;
}

/* ---- Large values */

/* The client sends a whole body before it reads. It must still get the 413. */
TEST_CASE(values_have_up_to_16_mib) {
    struct node *node = node_run("");
    FILE *chunked = http_connect(node->port);

    http_send(chunked, "PUT /key", "Transfer-Encoding: chunked\r\n", NULL, 0);
    for (size_t at = 0; at < VALUE_MAX; at += 0x1000) {
        http_write(chunked, "1000\r\n", 6);
        http_write(chunked, noise + at, 0x1000);
        http_write(chunked, "\r\n", 2);
    }
    http_write(chunked, "0\r\n\r\n", 5);
    assert_int_equal(http_receive(chunked, false).status, 201);
    assert_int_equal(upload(node->port, "PUT /key", noise, VALUE_MAX + 1), 413);

    node_kill(node);
    node_start(node);
    assert_true(
        is_value(http(node->port, "GET /key", "", NULL), noise, VALUE_MAX));
}

TEST_CASE(head_does_not_read_the_value) {
    struct node *node = node_run("");

    assert_int_equal(upload(node->port, "PUT /key", noise, 4 * MIB), 201);
    size_t read_before = node_statistic(node, "io", "rchar:");
    struct response head = http_expect(node->port, "HEAD /key", "", NULL, 200);
    http_expect(node->port, "GET /key", "If-None-Match: *\r\n", NULL, 304);
    assert_string_equal(response_header(head, "Content-Length"), "4194304");
    assert_in_range(node_statistic(node, "io", "rchar:") - read_before, 0, MIB);
}

struct client {
    pthread_t thread;
    int port;
    int number;
    int put_status;
    bool has_read_its_value;
};

/* A client may have to wait for all the others, so it has extra patience. */
static void *client_main(void *argument) {
    struct client *client = argument;
    const char *value = noise + client->number;
    struct timeval patience = {.tv_sec = 300};
    FILE *c = http_connect(client->port);

    if (c == NULL)
        return NULL;
    setsockopt(fileno(c), SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    setsockopt(fileno(c), SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);
    http_send(c, text("PUT /%d", client->number), "", value, VALUE_MAX);
    client->put_status = http_receive(c, false).status;
    http_send(c, text("GET /%d", client->number), "", NULL, 0);
    client->has_read_its_value =
        is_value(http_receive(c, false), value, VALUE_MAX);
    fclose(c);
    return NULL;
}

TEST_CASE(thirty_clients_transfer_16_mib_each) {
    struct node *node = node_for_measuring();
    struct client clients[CLIENTS];

    for (int i = 0; i < CLIENTS; i++) {
        clients[i] = (struct client){.port = node->port, .number = i};
        pthread_create(&clients[i].thread, NULL, client_main, &clients[i]);
    }
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i].thread, NULL);
    for (int i = 0; i < CLIENTS; i++) {
        assert_int_equal(clients[i].put_status, 201);
        assert_true(clients[i].has_read_its_value);
    }
    expect_bounded_memory(node);
}

/* ---- Slow clients */

/* The responses add up to 500 MB, so the node has to wait for the client. */
TEST_CASE(unread_responses_hold_up_nobody_else) {
    enum { REQUESTS = 8000, VALUE_BYTES = 64000 };
    struct node *node = node_run("");
    FILE *greedy = http_connect(node->port);
    const char *request = "GET /k HTTP/1.1\r\nHost: h\r\n\r\n";

    assert_int_equal(upload(node->port, "PUT /k", noise, VALUE_BYTES), 201);
    for (int i = 0; i < REQUESTS; i++)
        send(fileno(greedy), request, strlen(request), MSG_DONTWAIT);
    assert_int_equal(http_many(node->port, "GET /x", "", NULL, 12000, 404),
                     12000);
    assert_in_range(node_statistic(node, "io", "rchar:"), 0, 40 * MIB);
    for (int i = 0; i < 500; i++)
        assert_true(is_value(http_receive(greedy, false), noise, VALUE_BYTES));
    fclose(greedy);
    node_stop(node);
}

/* Return a running node for which a minute passes in two seconds. */
static struct node *node_with_fast_clock(void) {
    struct node *node = node_new("a");

    node->can_have_faults = true;
    node->flags = "-sync second";
    node_fault(node, "fast-clock", true);
    node_start(node);
    return node;
}

TEST_CASE(stalled_clients_are_disconnected_after_a_minute) {
    const char *const beginnings[] = {
        "", "GET /ke", "GET /key HTTP/1.1\r\n",
        "PUT /key HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\n1",
        "PUT /key HTTP/1.1\r\nHost: h\r\nContent-Length: 2000000\r\n\r\n1"};
    int port = node_with_fast_clock()->port;
    FILE *stalled[COUNT(beginnings)];
    FILE *slow = http_connect(port);

    http_send(slow, "PUT /slow", "Transfer-Encoding: chunked\r\n", NULL, 0);
    int64_t stalled_at = now_ms();
    for (size_t i = 0; i < COUNT(stalled); i++) {
        stalled[i] = http_connect(port);
        http_write(stalled[i], beginnings[i], strlen(beginnings[i]));
    }
    for (size_t i = 0; i < COUNT(stalled); i++) {
        while (!http_has_input(stalled[i], 100)) {
            assert_true(now_ms() < stalled_at + PATIENCE_MS);
            http_write(slow, "1\r\nx\r\n", 6);
        }
        assert_true(now_ms() >= stalled_at + 1900);
        assert_int_equal(fgetc(stalled[i]), EOF);
    }

    /* The limit is on a pause, not on the time that a request takes. */
    assert_false(http_has_input(slow, 300));
    http_write(slow, "0\r\n\r\n", 5);
    assert_int_equal(http_receive(slow, false).status, 201);
    http_expect(port, "GET /key", "", NULL, 404);
}

/* Four stalled transfers take all the memory that is meant for large values.
 * The node must serve others long before the one-minute limit frees it. */
TEST_CASE(stalled_transfers_give_way_to_others) {
    struct node *node = node_run("-sync second");
    int port = node->port;

    assert_int_equal(upload(port, "PUT /key", noise, VALUE_MAX), 201);
    for (int i = 0; i < 2; i++)
        http_send(http_connect(port), "GET /key", "", NULL, 0);
    for (int i = 0; i < 2; i++) {
        FILE *stalled = http_connect(port);
        http_send(stalled, "PUT /x", "Content-Length: 16777216\r\n", NULL, 0);
        http_write(stalled, noise, MIB);
    }
    http_expect(port, "PUT /small", "", "1", 201);
    assert_int_equal(upload(port, "PUT /large", noise, VALUE_MAX), 201);
    assert_true(is_value(http(port, "GET /large", "", NULL), noise, VALUE_MAX));
}

int main(void) {
    for (size_t i = 0; i < sizeof noise; i++)
        noise[i] = (char)random();
    return tests_run_registered();
}
