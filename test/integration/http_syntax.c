/* The syntax of the request line and the headers (RFC 9112, 2 to 5). See
 * http_bodies.c for how the end of a request is determined. */

#include "../lib/pipeline.h"

/* ---- The request line */

static void test_unknown_method_is_405(void **state) {
    (void)state;
    CHECK_EXCHANGE("BREW /{key}", .status = 405);

    /* Methods are case-sensitive. */
    CHECK_EXCHANGE("get /{key}", .status = 405);
}

static void test_unsupported_method_is_405(void **state) {
    const char *allow = "Allow: GET, HEAD, PUT, POST, DELETE, OPTIONS";

    (void)state;
    CHECK_EXCHANGE("PATCH /{key}", .content = "1", .status = 405,
                   .header = allow);

    CHECK_EXCHANGE("TRACE /{key}", "Cookie: a\r\n", .status = 405,
                   .no_header = "Cookie");
}

static void test_options_works_on_any_path(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"OPTIONS /{key}", .status = 204,
         .header = "Allow: GET, HEAD, PUT, POST, DELETE, OPTIONS"},
        {"OPTIONS /_ready", .status = 204,
         .header = "Allow: GET, HEAD, OPTIONS"},
        {"OPTIONS /?a", .status = 204},
        {"OPTIONS /%zz", .content = "1", .status = 204},
    });

    /* This is the default health check of haproxy. */
    CHECK_EXCHANGE(.raw = "OPTIONS / HTTP/1.0\r\n\r\n", .status = 204,
                   .closes = true);
}

static void check_status_line(const struct client *c, const char *line) {
    check(text_has_prefix(c->headers, line), "got:\n%s", c->headers);
}

static void test_status_line_has_reason_phrase(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    expect_get(&c, "/reason", 404);
    check_status_line(&c, "HTTP/1.1 404 Not Found\r\n");
    expect_put(&c, "/reason", "1", 201);
    check_status_line(&c, "HTTP/1.1 201 Created\r\n");
    expect_get(&c, "/reason", 200);
    check_status_line(&c, "HTTP/1.1 200 OK\r\n");
    expect_status(&c, "GET", "/reason", "If-None-Match: *\r\n", NULL, 304);
    check_status_line(&c, "HTTP/1.1 304 Not Modified\r\n");
    client_free(&c);
}

static void test_malformed_method_is_rejected(void **state) {
    (void)state;
    check_malformed("G(T /{key}" VERSION_AND_HOST "\r\n");
    check_malformed("GET: /{key}" VERSION_AND_HOST "\r\n");
    check_malformed(" /{key}" VERSION_AND_HOST "\r\n");
}

static void test_other_protocols_are_rejected(void **state) {
    (void)state;
    check_malformed("garbage\r\n\r\n");

    /* These bytes resemble the start of a TLS handshake. */
    check_malformed("\x16\x03\x01\x02\x01\xfe\x03\x03\r\n\r\n");
    CHECK_EXCHANGE(.raw = "GET /{key} HTTP/2.0\r\nHost: h\r\n\r\n",
                   .status = 505, .closes = true, .or_status = 400);
}

static void test_malformed_version_is_rejected(void **state) {
    (void)state;
    check_malformed("GET /{key}\r\n\r\n");
    check_malformed("GET /{key} http/1.1\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key} HTTP/1\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.10\r\nHost: h\r\n\r\n");
}

static void test_malformed_target_is_rejected(void **state) {
    (void)state;
    check_malformed("GET" VERSION_AND_HOST "\r\n");
    check_malformed("GET " VERSION_AND_HOST "\r\n");
    check_malformed("GET {key}" VERSION_AND_HOST "\r\n");
    check_malformed("GET ?list" VERSION_AND_HOST "\r\n");
    check_malformed("GET /a b" VERSION_AND_HOST "\r\n");
    check_malformed("GET /{key}#a" VERSION_AND_HOST "\r\n");
    check_malformed("GET /{key}\ta" VERSION_AND_HOST "\r\n");
    check_malformed("GET /{key}{nul}" VERSION_AND_HOST "\r\n");
    check_malformed("GET /{key}\x01" VERSION_AND_HOST "\r\n");
    check_malformed("GET /{key}\x7f" VERSION_AND_HOST "\r\n");
}

static void test_absolute_target_is_not_misread(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET http://h:80/{key}", .status = 200, .body = "1", .or_status = 400},
    });
}

static void test_extra_whitespace_in_request_line_is_rejected(void **state) {
    (void)state;
    check_malformed(" GET /{key} HTTP/1.1\r\nHost: h\r\n\r\n");
    check_malformed("GET  /{key} HTTP/1.1\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key}  HTTP/1.1\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1 \r\nHost: h\r\n\r\n");
    check_malformed("GET\t/{key} HTTP/1.1\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key}\tHTTP/1.1\r\nHost: h\r\n\r\n");
}

static void test_empty_line_before_request_is_ignored(void **state) {
    (void)state;
    CHECK_EXCHANGE(.raw = "\r\n" RAW_GET "\r\n", .status = 404);
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {.raw = "\r\n" RAW_GET "\r\n", .status = 200, .body = "1"},
    });
}

static void test_request_line_is_limited_to_8_kib(void **state) {
    (void)state;

    /* This line is within the limit, but the key in it is too long. */
    CHECK_EXCHANGE("GET /{8000*k}", .status = 400);
    CHECK_EXCHANGE("GET /{9000*k}", .status = 414, .closes = true);
    CHECK_EXCHANGE(.raw = "GET /{9000*k}", .status = 414, .closes = true);
}

/* ---- Headers */

static void test_header_names_are_case_insensitive(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {.raw = "PUT /{key} HTTP/1.1\r\nHOST: h\r\n"
                "content-LENGTH: 1\r\n\r\n1",
         .status = 201},
        {"GET /{key}", .status = 200, .body = "1"},
    });
}

static void test_whitespace_around_header_value_is_optional(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {.raw = RAW_PUT "Content-Length:1\r\n\r\n1", .status = 201},
        {"GET /{key}", .status = 200, .body = "1"},
    });
    CHECK_PIPELINE({
        {.raw = RAW_PUT "Content-Length: \t 1\t \r\n\r\n1", .status = 201},
        {"GET /{key}", .status = 200, .body = "1"},
    });
}

static void test_unknown_headers_are_ignored(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}", "X:\r\nX: a:b\tc \xff\r\n", .status = 404);
}

static void test_malformed_header_name_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_GET ": a\r\n\r\n");
    check_malformed(RAW_GET "X\r\n\r\n");
    check_malformed(RAW_GET "X Y: a\r\n\r\n");
    check_malformed(RAW_GET "X\xe9: a\r\n\r\n");
    check_malformed(RAW_GET "X{nul}: a\r\n\r\n");
}

static void test_whitespace_before_colon_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_GET "X : a\r\n\r\n");
    check_malformed(RAW_GET "X\t: a\r\n\r\n");
    check_malformed(RAW_PUT "Content-Length : 1\r\n\r\n1");
    check_malformed(RAW_PUT "Transfer-Encoding : chunked\r\n\r\n"
                            "1\r\n1\r\n0\r\n\r\n");
}

static void test_control_character_in_header_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_GET "X: a{nul}b\r\n\r\n");
    check_malformed(RAW_GET "X: a\x08\r\n\r\n");
}

/* A line that starts with whitespace used to continue the previous header. */
static void test_folded_header_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_GET "X: a\r\n b\r\n\r\n");
    check_malformed(RAW_GET "X: a\r\n\tb: c\r\n\r\n");
    check_malformed(RAW_PUT "Transfer-Encoding:\r\n chunked\r\n\r\n"
                            "1\r\n1\r\n0\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\n Host: h\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\n \r\nHost: h\r\n\r\n");
}

static void test_bare_carriage_return_is_rejected(void **state) {
    (void)state;
    check_malformed("\r" RAW_GET "\r\n");
    check_malformed(RAW_GET "X\r: a\r\n\r\n");
    check_malformed(RAW_GET "X: a\rb\r\n\r\n");
    check_malformed(RAW_GET "X: a\r\r\n\r\n");
    check_malformed(RAW_GET "\r\r\n");
}

static void test_bare_line_feed_is_rejected(void **state) {
    (void)state;
    check_malformed("\n" RAW_GET "\r\n");
    check_malformed("GET /{key} HTTP/1.1\nHost: h\r\n\r\n");
    check_malformed(RAW_GET "X: a\n\r\n");
    check_malformed(RAW_GET "\n");
}

static void test_exactly_one_host_is_required(void **state) {
    (void)state;
    check_malformed("GET /{key} HTTP/1.1\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\nHost: h\r\nHost: h\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\nHost: h\r\nHost: i\r\n\r\n");
}

static void test_host_is_validated(void **state) {
    (void)state;
    check_malformed("GET /{key} HTTP/1.1\r\nHost: h i\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\nHost: h/\r\n\r\n");
    check_malformed("GET /{key} HTTP/1.1\r\nHost: u@h\r\n\r\n");
    CHECK_EXCHANGE(.raw = "GET /{key} HTTP/1.1\r\n"
                          "Host: [2001:db8::1]:80\r\n\r\n",
                   .status = 404);
}

static void test_headers_are_limited_to_16_kib(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}", "X: {15000*x}\r\n", .status = 404);
    CHECK_EXCHANGE("GET /{key}", "X: {17000*x}\r\n", .status = 431,
                   .closes = true);
    CHECK_EXCHANGE(.raw = RAW_GET "{17000*x}", .status = 431, .closes = true);
}

static void test_error_response_to_head_has_no_body(void **state) {
    (void)state;
    CHECK_EXCHANGE("HEAD /{key}", "X : y\r\n", .status = 400, .closes = true);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_unknown_method_is_405),
        cmocka_unit_test(test_unsupported_method_is_405),
        cmocka_unit_test(test_options_works_on_any_path),
        cmocka_unit_test(test_status_line_has_reason_phrase),
        cmocka_unit_test(test_malformed_method_is_rejected),
        cmocka_unit_test(test_other_protocols_are_rejected),
        cmocka_unit_test(test_malformed_version_is_rejected),
        cmocka_unit_test(test_malformed_target_is_rejected),
        cmocka_unit_test(test_absolute_target_is_not_misread),
        cmocka_unit_test(test_extra_whitespace_in_request_line_is_rejected),
        cmocka_unit_test(test_empty_line_before_request_is_ignored),
        cmocka_unit_test(test_request_line_is_limited_to_8_kib),
        cmocka_unit_test(test_header_names_are_case_insensitive),
        cmocka_unit_test(test_whitespace_around_header_value_is_optional),
        cmocka_unit_test(test_unknown_headers_are_ignored),
        cmocka_unit_test(test_malformed_header_name_is_rejected),
        cmocka_unit_test(test_whitespace_before_colon_is_rejected),
        cmocka_unit_test(test_control_character_in_header_is_rejected),
        cmocka_unit_test(test_folded_header_is_rejected),
        cmocka_unit_test(test_bare_carriage_return_is_rejected),
        cmocka_unit_test(test_bare_line_feed_is_rejected),
        cmocka_unit_test(test_exactly_one_host_is_required),
        cmocka_unit_test(test_host_is_validated),
        cmocka_unit_test(test_headers_are_limited_to_16_kib),
        cmocka_unit_test(test_error_response_to_head_has_no_body),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
