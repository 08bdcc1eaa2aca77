/* Helpers for tests of the client API, which need only one standalone node. */

#ifndef TEST_API_H
#define TEST_API_H

#include "harness.h"

#define ARRAY_LEN(array) (sizeof(array) / sizeof(array)[0])

enum { MAX_ETAG = 64 };

/* Start a standalone node on free ports and wait until it is ready. */
static inline struct server *server_start_standalone(const char *flags) {
    struct server *node = server_new("node");

    server_add_args(node, "-port 0 -peerPort 0 %s", flags);
    server_start(node);
    server_wait_ready(node);
    return node;
}

/* ---- Requests that must succeed or fail in a given way */

/* Send a request and check its status. `headers` and `body` may be NULL. The
 * response stays in `c` for further checks. */
static inline void expect_status(struct client *c, const char *method,
                                 const char *target, const char *headers,
                                 const char *body, int expected) {
    size_t body_len = body != NULL ? strlen(body) : 0;
    int status = client_request(c, method, target, headers, body, body_len);

    check(status == expected, "%s %s: expected %d, got %d: %s\n%s", method,
          target, expected, status, c->body != NULL ? c->body : "",
          headers != NULL ? headers : "");
}

static inline void expect_get(struct client *c, const char *target,
                              int expected) {
    expect_status(c, "GET", target, NULL, NULL, expected);
}

static inline void expect_put(struct client *c, const char *target,
                              const char *value, int expected) {
    expect_status(c, "PUT", target, NULL, value, expected);
}

/* Send raw text, connecting first if necessary. */
static inline void send_text(struct client *c, const char *text) {
    if (c->fd < 0) {
        bool is_connected = client_connect(c);
        check(is_connected, "cannot connect: %s", strerror(errno));
    }
    bool is_sent = client_send(c, text, strlen(text));
    check(is_sent, "cannot send: %s", strerror(errno));
}

/* Read the response to a request that was sent with send_text(). */
static inline void expect_response(struct client *c, int expected) {
    int status = client_read_response(c, false);

    check(status == expected, "expected status %d, got %d", expected, status);
}

/* Copy the ETag of the latest response to `etag`, and check that it is a strong
 * entity tag: a non-empty string in quotes. */
static inline void response_etag(const struct client *c, char etag[MAX_ETAG]) {
    bool has_etag = client_header(c, "ETag", etag, MAX_ETAG);

    check(has_etag, "no ETag in:\n%s", c->headers);
    size_t len = strlen(etag);
    check(len > strlen("\"\""), "empty ETag: %s", etag);
    check(etag[0] == '"' && strchr(etag + 1, '"') == etag + len - 1,
          "malformed ETag: %s", etag);
}

/* Copy the current ETag of a key to `etag`. */
static inline void fetch_etag(struct client *c, const char *target,
                              char etag[MAX_ETAG]) {
    expect_status(c, "HEAD", target, NULL, NULL, 200);
    response_etag(c, etag);
}

/* ---- One node for all the tests of a program */

enum { SHARED_MAX_VALUE = 1 << 20 };

static struct server *shared_node;

static inline int shared_node_setup(void **state) {
    (void)state;
    shared_node = server_start_standalone("-partitions 16 -maxValue 1M");
    return 0;
}

static inline int shared_node_teardown(void **state) {
    server_stop(shared_node);
    shared_node = NULL;
    return servers_teardown(state);
}

/* Run an array of tests against `shared_node`, and return the number of
 * failures. cmocka does not count a failed group teardown, so we add one if the
 * node did not shut down cleanly, for example because it leaked memory. */
#define run_tests_with_shared_node(tests)              \
    shared_node_count_failures(cmocka_run_group_tests( \
        tests, shared_node_setup, shared_node_teardown))

static inline int shared_node_count_failures(int failed_tests) {
    return shared_node == NULL ? failed_tests : failed_tests + 1;
}

#endif
