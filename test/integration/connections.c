/* Persistent connections, pipelining and backpressure (RFC 9112, 9). */

#include "../lib/pipeline.h"

static void test_connection_close_ends_the_pipeline(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}", "Connection: close\r\n", .status = 404, .closes = true},
        {"GET /{key}", .status = NO_RESPONSE},
    });
    CHECK_PIPELINE({
        {"GET /{key}", "connection: x, CLOSE ,y\r\n", .status = 404,
         .closes = true},
        {"GET /{key}", .status = NO_RESPONSE},
    });
    CHECK_PIPELINE({
        {"PUT /{key}", "Connection: close\r\n", .content = "1", .status = 201,
         .closes = true},
        {"GET /{key}", .status = NO_RESPONSE},
    });
}

static void test_malformed_request_ends_the_pipeline(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}", .status = 200, .body = "1"},
        {.raw = "GET\r\n", .status = 400, .closes = true},
        {"GET /{key}", .status = NO_RESPONSE},
    });
}

static void test_http_1_0_closes_by_default(void **state) {
    (void)state;
    CHECK_EXCHANGE(.raw = "GET /{key} HTTP/1.0\r\n\r\n", .status = 404,
                   .closes = true);
}

static void test_keep_alive_keeps_the_connection_open(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}", "Connection: keep-alive\r\n", .status = 404},
        {"GET /{key}", .status = 404},
    });
    CHECK_PIPELINE({
        {.raw = "GET /{key} HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n",
         .status = 404,
         .header = "Connection: keep-alive"},
        {"GET /{key}", .status = 404},
    });
}

/* `curl --http2` sends these headers. */
static void test_upgrade_to_http_2_is_ignored(void **state) {
    const char *upgrade = "Connection: Upgrade, HTTP2-Settings\r\n"
                          "Upgrade: h2c\r\n"
                          "HTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA\r\n";

    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}", upgrade, .status = 404, .no_header = "Upgrade"},
        {"GET /{key}", .status = 404, .no_header = "Upgrade"},
    });
}

static void test_pipelined_requests_run_in_order(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}", .status = 404},
        {"HEAD /{key}", .status = 404},
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}", .status = 200, .body = "1"},
        {"DELETE /{key}", .status = 204},
        {"GET /{key}", .status = 404},
    });
}

#define CHUNKED_PUT RAW_PUT "Transfer-Encoding: chunked\r\n\r\n"

static void test_pipeline_may_mix_body_framings(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {.raw = CHUNKED_PUT "1\r\n1\r\n0\r\n\r\n", .status = 201},
        {"PUT /{key}", .content = "2", .status = 204},
        {"GET /{key}", .status = 200, .body = "2"},
        {.raw = CHUNKED_PUT "0\r\n\r\n", .status = 204},
        {"GET /{key}", .status = 200, .body = ""},
    });
}

/* ---- A client that sends requests but does not read the responses */

enum { BACKLOG_REQUESTS = 2000, BACKLOG_VALUE_BYTES = 60000 };

static char backlog_value[BACKLOG_VALUE_BYTES + 1];

/* Store a value and request it many times. The responses add up to 120 MB, far
 * more than the socket buffers hold, so the server has to stop and wait. */
static void backlog_create(struct client *c, const char *target) {
    char request[MAX_HEADER_VALUE];

    memset(backlog_value, 'v', BACKLOG_VALUE_BYTES);
    expect_put(c, target, backlog_value, 201);
    snprintf(request, sizeof request, "GET %s" VERSION_AND_HOST "\r\n", target);
    for (int i = 0; i < BACKLOG_REQUESTS; i++)
        send_text(c, request);
}

static void backlog_read(struct client *c) {
    for (int i = 0; i < BACKLOG_REQUESTS; i++) {
        expect_response(c, 200);
        check(strcmp(c->body, backlog_value) == 0,
              "response %d has the wrong body", i);
    }
}

static void check_other_client_is_served(const char *target) {
    enum { REQUESTS = 100 };
    struct client other = client_make(shared_node->port);

    for (int i = 0; i < REQUESTS; i++)
        expect_get(&other, target, 200);
    client_free(&other);
}

static void test_unread_responses_do_not_block_others(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    backlog_create(&c, "/unread");
    check_other_client_is_served("/unread");
    backlog_read(&c);

    /* The connection is still usable. */
    expect_get(&c, "/unread", 200);
    client_free(&c);
}

static void test_half_closed_client_gets_all_responses(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    backlog_create(&c, "/half-closed");
    shutdown(c.fd, SHUT_WR);
    check_other_client_is_served("/half-closed");
    backlog_read(&c);
    client_free(&c);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_connection_close_ends_the_pipeline),
        cmocka_unit_test(test_malformed_request_ends_the_pipeline),
        cmocka_unit_test(test_http_1_0_closes_by_default),
        cmocka_unit_test(test_keep_alive_keeps_the_connection_open),
        cmocka_unit_test(test_upgrade_to_http_2_is_ignored),
        cmocka_unit_test(test_pipelined_requests_run_in_order),
        cmocka_unit_test(test_pipeline_may_mix_body_framings),
        cmocka_unit_test(test_unread_responses_do_not_block_others),
        cmocka_unit_test(test_half_closed_client_gets_all_responses),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
