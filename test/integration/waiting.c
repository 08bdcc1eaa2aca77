/* Reads with ?wait. A waiter that should wake asks for a whole minute, which is
 * longer than the client's timeout, so a missed change fails the test. */

#include <poll.h>

#include "../lib/cluster.h"
#include "../lib/pipeline.h"

#define UNTIL_GONE "If-None-Match: *\r\n"

enum { MAX_TEXT = 200, QUIET_MS = 200 };

/* Start a read that waits for a minute. */
static struct client waiter_start(int port, const char *target,
                                  const char *headers) {
    struct client c = client_make(port);
    char request[2 * MAX_TEXT];

    snprintf(request, sizeof request,
             "GET %s?wait=60" VERSION_AND_HOST "%s\r\n", target, headers);
    send_text(&c, request);
    return c;
}

static bool has_response_within(const struct client *c, int timeout_ms) {
    struct pollfd response = {.fd = c->fd, .events = POLLIN};

    return poll(&response, 1, timeout_ms) == 1;
}

static void check_still_waits(const struct client *c) {
    check(!has_response_within(c, QUIET_MS), "the waiter got a response");
}

/* Read a waiter's response, and free the client. `body` may be NULL. */
static void waiter_finish(struct client *c, int status, const char *body) {
    expect_response(c, status);
    check(body == NULL || strcmp(c->body, body) == 0, "got: %s", c->body);
    client_free(c);
}

/* Write a key. Return a header that makes a read wait for its next change,
 * which is valid until the next call. */
static const char *put(int port, const char *target, const char *value) {
    static char header[MAX_TEXT];
    struct client c = client_make(port);
    char etag[MAX_ETAG];

    wait_until(client_request_text(&c, "PUT", target, value) / 100 == 2,
               TIMEOUT_MS, "PUT %s: %d", target, c.status);
    response_etag(&c, etag);
    snprintf(header, sizeof header, "If-None-Match: %s\r\n", etag);
    client_free(&c);
    return header;
}

/* ---- A standalone node */

static void test_invalid_wait_is_rejected(void **state) {
    static const char *const targets[] = {
        "/a?wait",    "/a?wait=",    "/a?wait=61",      "/a?wait=-1",
        "/a?wait=1s", "/a?wait=0.5", "/a?wait=1&stale", "/a?stale=&wait=0"};
    struct client c = client_make(shared_node->port);

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(targets); i++) {
        expect_get(&c, targets[i], 400);
        check(strstr(c.body, "?wait") != NULL, "got: %s", c.body);
    }
    expect_put(&c, "/a?wait=1", "1", 400);
    expect_status(&c, "POST", "/a?wait=0", NULL, "1", 400);
    expect_status(&c, "DELETE", "/a?wait=1", NULL, NULL, 400);
    expect_get(&c, "/a", 404);
    client_free(&c);
}

static void test_read_with_news_does_not_wait(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}?wait=0", .status = 404},
        {"GET /{key}?wait=60", UNTIL_GONE, .status = 404},
        {"GET /{key}?wait=60", "If-None-Match: \"0\"\r\n", .status = 404},
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}?wait=60", .status = 200, .body = "1"},
        {"HEAD /{key}?wait=60", "If-None-Match: \"0\"\r\n", .status = 200},
        {"GET /{key}?wait=60", "If-Match: \"0\"\r\n", .status = 412},
        {"GET /{key}?wait=0", UNTIL_GONE, .status = 304},
    });
}

/* The last request shows that a connection forgets its ?wait. */
static void test_wait_ends_when_the_time_is_up(void **state) {
    struct client c = client_make(shared_node->port);
    const char *until_changed = put(c.port, "/timed", "1");
    long started_at = now_ms();

    (void)state;
    expect_get(&c, "/absent?wait=1", 404);
    expect_status(&c, "GET", "/timed?wait=1", until_changed, NULL, 304);
    check(now_ms() - started_at >= 1990, "both waits took only %ld ms",
          now_ms() - started_at);
    expect_get(&c, "/timed?wait=60", 200);
    expect_get(&c, "/absent", 404);
    client_free(&c);
}

/* Check each row of the README's table, with waiters on `port`. */
static void check_all_kinds_of_wait(int port, int write_port, const char *key) {
    struct client appears = waiter_start(port, key, "");
    check_still_waits(&appears);
    const char *until_changed = put(write_port, key, "1");
    waiter_finish(&appears, 200, "1");

    struct client changes = waiter_start(port, key, until_changed);
    struct client goes = waiter_start(port, key, UNTIL_GONE);
    check_still_waits(&changes);
    until_changed = put(write_port, key, "2");
    waiter_finish(&changes, 200, "2");

    changes = waiter_start(port, key, until_changed);
    check_still_waits(&goes);
    assert_int_equal(request_status(write_port, "DELETE", key), 204);
    waiter_finish(&changes, 404, "");
    waiter_finish(&goes, 404, "");
}

static void test_waiter_wakes_on_a_change(void **state) {
    (void)state;
    check_all_kinds_of_wait(shared_node->port, shared_node->port, "/changing");
}

static void test_waiter_wakes_when_a_lock_expires(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    expect_status(&c, "PUT", "/lock", "TTL: 1\r\n", "1", 201);
    expect_status(&c, "GET", "/lock?wait=60", UNTIL_GONE, NULL, 404);
    client_free(&c);
}

static void test_waiter_gets_a_large_value_and_its_next_request(void **state) {
    static char value[600001];
    struct client c = waiter_start(shared_node->port, "/large", "");

    (void)state;
    send_text(&c, "GET /absent" VERSION_AND_HOST "\r\n");
    check_still_waits(&c);
    memset(value, 'x', sizeof value - 1);
    put(c.port, "/large", value);
    expect_response(&c, 200);
    check(strcmp(c.body, value) == 0, "got %zu bytes", c.body_len);
    waiter_finish(&c, 404, "");
}

static int connection_count(void) {
    struct client c = client_make(shared_node->port);

    expect_get(&c, "/_metrics", 200);
    int count = (int)number_after(c.body, "\nestoraje_connections");
    client_free(&c);
    return count;
}

/* Half of the waiters close their connections, and half reset them. */
static void test_waiters_that_leave_are_forgotten(void **state) {
    enum { WAITERS = 50 };
    struct client waiters[WAITERS];

    (void)state;
    for (int i = 0; i < WAITERS; i++)
        waiters[i] = waiter_start(shared_node->port, "/abandoned", "");
    wait_until(connection_count() > WAITERS, TIMEOUT_MS, "too few waiters");
    for (int i = 0; i < WAITERS; i++) {
        struct linger linger = {.l_onoff = i % 2};

        setsockopt(waiters[i].fd, SOL_SOCKET, SO_LINGER, &linger,
                   sizeof linger);
        client_free(&waiters[i]);
    }
    wait_until(connection_count() < WAITERS / 4, TIMEOUT_MS,
               "%d connections remain", connection_count());
    put(shared_node->port, "/abandoned", "1");
}

/* ---- A cluster of four nodes, in which one is not a replica of the key */

enum { LEADER, FOLLOWER, OTHER_FOLLOWER, OUTSIDER, ROLES };

/* Find out which node has each role for a key. */
static void find_roles(const char *key, int node_of[ROLES]) {
    struct client c = client_make(nodes[NODE1]->port);
    char text[MAX_TEXT];

    snprintf(text, sizeof text, "/_nodes%s", key);
    expect_get(&c, text, 200);
    assert_int_equal(text_count(c.body, ":"), OUTSIDER);
    for (int node = 0; node < ROLES; node++) {
        snprintf(text, sizeof text, ":%d\"", nodes[node]->port);
        const char *found = strstr(c.body, text);
        size_t role =
            found == NULL ? OUTSIDER : OUTSIDER - text_count(found, ":");

        node_of[role] = node;
    }
    client_free(&c);
}

static int four_nodes_setup(void **state) {
    if (nodes[NODE4] == NULL) {
        sidecar_cluster_setup(state);
        sidecar_cluster_add(NODE4);
    }
    for (int node = 0; node < ROLES; node++)
        if (!node_is_running(node))
            node_start(node);
    cluster_wait_stable();
    return 0;
}

static void test_every_node_can_wait(void **state) {
    int node_of[ROLES];

    (void)state;
    find_roles("/any", node_of);
    for (int role = 0; role < ROLES; role++)
        check_all_kinds_of_wait(nodes[node_of[role]]->port,
                                nodes[node_of[LEADER]]->port, "/any");
}

static void test_failover_does_not_show(void **state) {
    struct client waiters[ROLES];
    int node_of[ROLES];

    (void)state;
    find_roles("/failover", node_of);
    int port = nodes[node_of[FOLLOWER]]->port;
    const char *until_changed = put(port, "/failover", "1");
    for (int role = FOLLOWER; role < ROLES; role++)
        waiters[role] = waiter_start(nodes[node_of[role]]->port, "/failover",
                                     until_changed);
    check_still_waits(&waiters[OUTSIDER]);
    node_kill(node_of[LEADER]);
    put(port, "/failover", "2");
    for (int role = FOLLOWER; role < ROLES; role++)
        waiter_finish(&waiters[role], 200, "2");
}

/* For all that these two nodes know, the others are writing the key without
 * them, so they must not go on waiting. */
static void test_isolated_node_tells_its_waiters(void **state) {
    struct client waiters[ROLES];
    int node_of[ROLES];

    (void)state;
    find_roles("/isolated", node_of);
    for (int role = OTHER_FOLLOWER; role < ROLES; role++) {
        waiters[role] =
            waiter_start(nodes[node_of[role]]->port, "/isolated", "");
        check_still_waits(&waiters[role]);
    }
    server_pause(nodes[node_of[LEADER]]);
    server_pause(nodes[node_of[FOLLOWER]]);
    for (int role = OTHER_FOLLOWER; role < ROLES; role++)
        waiter_finish(&waiters[role], 503, NULL);
    server_resume(nodes[node_of[LEADER]]);
    server_resume(nodes[node_of[FOLLOWER]]);
}

static void test_stopping_node_answers_its_waiters(void **state) {
    int node_of[ROLES];

    (void)state;
    find_roles("/stop", node_of);
    int port = nodes[node_of[LEADER]]->port;
    const char *until_changed = put(port, "/stop", "1");
    struct client changes = waiter_start(port, "/stop", until_changed);
    struct client appears = waiter_start(port, "/never", "");
    struct client elsewhere =
        waiter_start(nodes[node_of[OUTSIDER]]->port, "/stop", until_changed);

    check_still_waits(&changes);
    node_stop(node_of[LEADER]);
    waiter_finish(&changes, 304, "");
    waiter_finish(&appears, 404, "");
    check_still_waits(&elsewhere);
    put(nodes[node_of[FOLLOWER]]->port, "/stop", "2");
    waiter_finish(&elsewhere, 200, "2");
}

#define cluster_test(function) \
    cmocka_unit_test_setup(function, four_nodes_setup)

int main(void) {
    const struct CMUnitTest shared_tests[] = {
        cmocka_unit_test(test_invalid_wait_is_rejected),
        cmocka_unit_test(test_read_with_news_does_not_wait),
        cmocka_unit_test(test_wait_ends_when_the_time_is_up),
        cmocka_unit_test(test_waiter_wakes_on_a_change),
        cmocka_unit_test(test_waiter_wakes_when_a_lock_expires),
        cmocka_unit_test(test_waiter_gets_a_large_value_and_its_next_request),
        cmocka_unit_test(test_waiters_that_leave_are_forgotten),
    };
    const struct CMUnitTest cluster_tests[] = {
        cluster_test(test_every_node_can_wait),
        cluster_test(test_failover_does_not_show),
        cluster_test(test_stopping_node_answers_its_waiters),
        cluster_test(test_isolated_node_tells_its_waiters),
    };

    harness_init(300);
    int failures = run_tests_with_shared_node(shared_tests);
    return failures +
           cmocka_run_group_tests(cluster_tests, NULL, cluster_teardown);
}
