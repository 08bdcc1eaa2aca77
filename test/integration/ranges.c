/* Range requests (RFC 9110, 14). The server supports a single range of bytes.
 * For any other Range header it returns the whole value, as the RFC allows. */

#include "../lib/pipeline.h"

#define DIGITS "0123456789"

/* The first exchange of most pipelines. */
#define PUT_DIGITS \
    { "PUT /{key}", .content = DIGITS, .status = 201 }

#define RANGE(bytes)  "Range: bytes=" bytes "\r\n"
#define TWO_TO_THE_64 "18446744073709551616"

static void test_range_includes_both_ends(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("0-0"), .status = 206, .body = "0",
         .header = "Content-Range: bytes 0-0/10"},
    });
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("2-5"), .status = 206, .body = "2345",
         .header = "Content-Range: bytes 2-5/10"},
    });
}

static void test_range_stops_at_end_of_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("7-"), .status = 206, .body = "789",
         .header = "Content-Length: 3"},
        {"GET /{key}", RANGE("9-10"), .status = 206, .body = "9"},
    });
}

static void test_suffix_range_returns_last_bytes(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("-3"), .status = 206, .body = "789",
         .header = "Content-Range: bytes 7-9/10"},
        {"GET /{key}", RANGE("-11"), .status = 206, .body = DIGITS},
    });
}

static void test_range_outside_value_is_416(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("10-"), .status = 416,
         .header = "Content-Range: bytes */10"},
    });
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("10-20"), .status = 416},
        {"GET /{key}", RANGE("-0"), .status = 416},
    });
}

static void test_range_of_empty_value_is_ignored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .status = 201},
        {"GET /{key}", RANGE("0-"), .status = 200, .body = "",
         .no_header = "Content-Range"},
        {"GET /{key}", RANGE("-0"), .status = 200, .body = ""},
    });
}

static void test_range_of_missing_key_is_404(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}", RANGE("0-1"), .status = 404);
}

static void test_huge_offsets_do_not_overflow(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE(TWO_TO_THE_64 "-"), .status = 416},
        {"GET /{key}", RANGE("1-" TWO_TO_THE_64), .status = 206,
         .body = "123456789"},
    });
}

static void test_multiple_ranges_return_whole_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("0-1,3-4"), .status = 200, .body = DIGITS,
         .no_header = "Content-Range"},
    });
}

static void test_malformed_range_is_ignored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("5-4"), .status = 200,
         .no_header = "Content-Range"},
        {"GET /{key}", RANGE("-"), .status = 200, .no_header = "Content-Range"},
    });
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("+1-2"), .status = 200},
        {"GET /{key}", RANGE("1"), .status = 200},
    });
}

static void test_head_ignores_range(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"HEAD /{key}", RANGE("0-1"), .status = 200,
         .header = "Content-Length: 10"},
    });
}

static void test_if_none_match_takes_precedence_over_range(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("0-1") "If-None-Match: *\r\n", .status = 304},
    });
}

static void expect_if_range(struct client *c, const char *prefix,
                            const char *validator, int status) {
    char headers[MAX_HEADER_VALUE];

    snprintf(headers, sizeof headers, RANGE("7-") "If-Range: %s%s\r\n", prefix,
             validator);
    expect_status(c, "GET", "/if-range", headers, NULL, status);
    check(strcmp(c->body, status == 206 ? "789" : DIGITS) == 0, "got %s",
          c->body);
}

static void test_if_range_needs_the_current_strong_etag(void **state) {
    struct client c = client_make(shared_node->port);
    char etag[MAX_ETAG];

    (void)state;
    expect_put(&c, "/if-range", DIGITS, 201);
    response_etag(&c, etag);
    expect_if_range(&c, "", etag, 206);
    expect_if_range(&c, "W/", etag, 200);
    expect_if_range(&c, "", "*", 200);
    expect_if_range(&c, "", "Thu, 01 Jan 2099 00:00:00 GMT", 200);
    expect_put(&c, "/if-range", DIGITS, 204);
    expect_if_range(&c, "", etag, 200);
    client_free(&c);
}

static void test_outdated_if_range_returns_whole_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"GET /{key}", RANGE("0-1") "If-Range: \"0000000000000001\"\r\n",
         .status = 200, .body = DIGITS},
    });
}

/* Ignoring the header would replace the value with a part of it. */
static void test_partial_put_is_rejected(void **state) {
    (void)state;
    CHECK_PIPELINE({
        PUT_DIGITS,
        {"PUT /{key}", "Content-Range: bytes 1-1/10\r\n", .content = "1",
         .status = 400},
        {"GET /{key}", .status = 200, .body = DIGITS},
    });
}

/* ---- Ranges of a value that is stored in several chunks */

static char value[SHARED_MAX_VALUE];

static void check_range(struct client *c, const char *header, size_t offset,
                        size_t len) {
    expect_status(c, "GET", "/random", header, NULL, 206);
    check(c->body_len == len, "got %zu bytes for %s", c->body_len, header);
    check(memcmp(c->body, value + offset, len) == 0, "wrong bytes for %s",
          header);
}

static void check_bounded_range(struct client *c, size_t offset, size_t len) {
    char header[MAX_HEADER_VALUE];

    snprintf(header, sizeof header, RANGE("%zu-%zu"), offset, offset + len - 1);
    check_range(c, header, offset, len);
}

static void check_suffix_range(struct client *c, size_t len) {
    char header[MAX_HEADER_VALUE];

    snprintf(header, sizeof header, RANGE("-%zu"), len);
    check_range(c, header, sizeof value - len, len);
}

/* Return a random number between 1 and `max`, inclusive. */
static size_t random_length(size_t max) {
    return 1 + random_next(&sandbox.random) % max;
}

static void test_random_ranges_return_the_right_bytes(void **state) {
    enum { ROUNDS = 67 };
    struct client c = client_make(shared_node->port);

    (void)state;
    for (size_t i = 0; i < sizeof value; i++)
        value[i] = (char)random_next(&sandbox.random);
    client_request(&c, "PUT", "/random", NULL, value, sizeof value);
    check(c.status == 201, "got status %d", c.status);

    for (int round = 0; round < ROUNDS; round++) {
        size_t remaining = random_length(sizeof value);
        size_t offset = sizeof value - remaining;

        check_bounded_range(&c, offset, random_length(remaining));
        check_bounded_range(&c, offset, remaining);
        check_suffix_range(&c, random_length(sizeof value));
    }
    client_free(&c);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_range_includes_both_ends),
        cmocka_unit_test(test_range_stops_at_end_of_value),
        cmocka_unit_test(test_suffix_range_returns_last_bytes),
        cmocka_unit_test(test_range_outside_value_is_416),
        cmocka_unit_test(test_range_of_empty_value_is_ignored),
        cmocka_unit_test(test_range_of_missing_key_is_404),
        cmocka_unit_test(test_huge_offsets_do_not_overflow),
        cmocka_unit_test(test_multiple_ranges_return_whole_value),
        cmocka_unit_test(test_malformed_range_is_ignored),
        cmocka_unit_test(test_head_ignores_range),
        cmocka_unit_test(test_if_none_match_takes_precedence_over_range),
        cmocka_unit_test(test_if_range_needs_the_current_strong_etag),
        cmocka_unit_test(test_outdated_if_range_returns_whole_value),
        cmocka_unit_test(test_partial_put_is_rejected),
        cmocka_unit_test(test_random_ranges_return_the_right_bytes),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
