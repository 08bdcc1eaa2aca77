/* Where a request body ends: Content-Length, chunked transfer coding and
 * "Expect: 100-continue" (RFC 9112, 6 and 7; RFC 9110, 10.1.1). */

#include "../lib/pipeline.h"

#define LENGTH(value) "Content-Length: " value "\r\n"
#define CODING(value) "Transfer-Encoding: " value "\r\n"

/* A request up to the start of its chunked body. */
#define CHUNKED_PUT RAW_PUT CODING("chunked") "\r\n"

#define ONE_BYTE_CHUNK "1\r\n1\r\n"
#define LAST_CHUNK     "0\r\n\r\n"

/* The end of the headers, followed by the value "1" in chunked coding. */
#define CHUNKED_BODY "\r\n" ONE_BYTE_CHUNK LAST_CHUNK

/* One byte more than the node's -maxValue. */
#define OVER_MAX_VALUE "1048577"

/* Check that a raw PUT request stores exactly `value`. */
static void check_stores(const char *raw, const char *value) {
    CHECK_PIPELINE({
        {.raw = raw, .status = 201},
        {"GET /{key}", .status = 200, .body = value},
    });
}

static void check_too_large(const char *raw) {
    CHECK_EXCHANGE(.raw = raw, .status = 413, .closes = true);
}

/* ---- Content-Length */

static void test_body_is_not_parsed_as_http(void **state) {
    (void)state;
    check_stores(RAW_PUT LENGTH("5") "\r\nab\r\n\r", "ab\r\n\r");
    check_stores(RAW_PUT LENGTH("18") "\r\nGET /a HTTP/1.1\r\n\r",
                 "GET /a HTTP/1.1\r\n\r");
}

static void test_unused_body_is_skipped(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /{key}", .content = "abc", .status = 404},
        {"GET /{key}", .status = 404},
    });
    CHECK_PIPELINE({
        {"DELETE /{key}", .content = "abc", .status = 404},
        {"GET /{key}", .status = 404},
    });
    CHECK_PIPELINE({
        {"POST /_health", .content = "abc", .status = 403},
        {"GET /{key}", .status = 404},
    });
    CHECK_PIPELINE({
        {"BREW /{key}", .content = "abc", .status = 405},
        {"GET /{key}", .status = 404},
    });
}

static void test_incomplete_body_gets_no_response(void **state) {
    (void)state;
    CHECK_EXCHANGE(.raw = RAW_PUT LENGTH("1000") "\r\n12",
                   .status = NO_RESPONSE);
    CHECK_EXCHANGE(.raw = CHUNKED_PUT ONE_BYTE_CHUNK "100\r\n",
                   .status = NO_RESPONSE);
}

static void test_excessive_length_is_413(void **state) {
    (void)state;
    check_too_large(RAW_PUT LENGTH(OVER_MAX_VALUE) "\r\n12");

    /* These lengths would wrap around to 1 in 32 and in 64 bits. */
    check_too_large(RAW_PUT LENGTH("4294967297") "\r\n1");
    CHECK_EXCHANGE(.raw = RAW_PUT LENGTH("18446744073709551617") "\r\n1",
                   .status = 413, .closes = true, .or_status = 400);
}

static void test_malformed_length_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_PUT LENGTH("") "\r\n");
    check_malformed(RAW_PUT LENGTH("+1") "\r\n1");
    check_malformed(RAW_PUT LENGTH("-1") "\r\n1");
    check_malformed(RAW_PUT LENGTH("-0") "\r\n");
    check_malformed(RAW_PUT LENGTH("0x1") "\r\n1");
    check_malformed(RAW_PUT LENGTH("1a") "\r\n1");
    check_malformed(RAW_PUT LENGTH("1 1") "\r\n1");
    check_malformed(RAW_PUT LENGTH("1,") "\r\n1");
}

static void test_repeated_length_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_PUT LENGTH("1") LENGTH("1") "\r\n1");
    check_malformed(RAW_PUT LENGTH("1") LENGTH("2") "\r\n12");
    check_malformed(RAW_PUT LENGTH("1, 1") "\r\n1");
}

/* ---- Transfer-Encoding */

static void test_coding_is_case_insensitive(void **state) {
    (void)state;
    check_stores(RAW_PUT "transfer-encoding: CHUNKED\r\n" CHUNKED_BODY, "1");
}

static void test_length_with_coding_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_PUT LENGTH("11") CODING("chunked") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("chunked") LENGTH("11") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("gzip") LENGTH("1") "\r\n1");
}

static void test_multiple_codings_are_rejected(void **state) {
    (void)state;
    check_malformed(RAW_PUT CODING("gzip, chunked") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("chunked, gzip") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("chunked, chunked") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("gzip") CODING("chunked") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("chunked") CODING("chunked") CHUNKED_BODY);
}

static void test_unknown_coding_is_rejected(void **state) {
    (void)state;
    check_malformed(RAW_PUT "Transfer-Encoding:\r\n" CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("identity") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("chunkedx") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("xchunked") CHUNKED_BODY);
    check_malformed(RAW_PUT CODING("\vchunked") CHUNKED_BODY);
}

static void test_coding_in_http_1_0_is_rejected(void **state) {
    (void)state;
    check_malformed("PUT /{key} HTTP/1.0\r\n" CODING("chunked") CHUNKED_BODY);
}

/* ---- Chunked bodies */

static void test_chunks_are_concatenated(void **state) {
    (void)state;
    check_stores(CHUNKED_PUT "1\r\n1\r\n2\r\n23\r\n" LAST_CHUNK, "123");
    check_stores(CHUNKED_PUT LAST_CHUNK, "");
}

static void test_chunk_size_is_hexadecimal(void **state) {
    (void)state;
    check_stores(CHUNKED_PUT
                 "a\r\n0123456789\r\nA\r\n0123456789\r\n" LAST_CHUNK,
                 "01234567890123456789");
}

static void test_chunk_data_may_resemble_last_chunk(void **state) {
    (void)state;
    check_stores(CHUNKED_PUT "4\r\n\r\n0\r\r\n" LAST_CHUNK, "\r\n0\r");
}

static void test_chunk_extensions_are_not_misread(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {.raw = CHUNKED_PUT "1;a=b;c=\"d\"\r\n1\r\n" LAST_CHUNK,
         .status = 201,
         .or_status = 400},
        {"GET /{key}", .status = 200, .body = "1"},
    });
}

static void test_endless_chunk_extension_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE(.raw = CHUNKED_PUT "1;{17000*x}", .status = 400,
                   .closes = true, .or_status = 431);
}

/* The first size overflows 64 bits, and the second makes the total overflow. */
static void test_excessive_chunk_size_is_413(void **state) {
    (void)state;
    check_too_large(CHUNKED_PUT "10000000000000001\r\n1\r\n" LAST_CHUNK);
    check_too_large(CHUNKED_PUT ONE_BYTE_CHUNK
                    "ffffffffffffffff\r\n" LAST_CHUNK);
}

static void test_malformed_chunk_size_is_rejected(void **state) {
    (void)state;
    check_malformed(CHUNKED_PUT "\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT ";a\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1 \r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT " 1\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "0x1\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "+1\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "-1\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1g\r\n1\r\n" LAST_CHUNK);
}

static void test_chunk_lines_must_end_in_crlf(void **state) {
    (void)state;
    check_malformed(CHUNKED_PUT "1\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1\r1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1;a\nb\r\n1\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1\r\n1\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "1\r\n1" LAST_CHUNK);
    check_malformed(CHUNKED_PUT ONE_BYTE_CHUNK "0\r\n\n");
}

static void test_chunk_of_wrong_size_is_rejected(void **state) {
    (void)state;
    check_malformed(CHUNKED_PUT "1\r\n12\r\n" LAST_CHUNK);
    check_malformed(CHUNKED_PUT "3\r\n12\r\n" LAST_CHUNK);
}

static void test_trailers_are_ignored(void **state) {
    (void)state;
    check_stores(CHUNKED_PUT ONE_BYTE_CHUNK "0\r\nX: y\r\n" LENGTH("5") "\r\n",
                 "1");
}

static void test_bare_lf_in_a_trailer_is_rejected(void **state) {
    (void)state;
    check_malformed(CHUNKED_PUT ONE_BYTE_CHUNK "0\r\nX: y\n\r\n");
}

/* ---- Expect: 100-continue */

#define EXPECT "Expect: 100-continue\r\n"

static void test_waiting_client_gets_100_continue(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    send_text(&c, "PUT /expect" VERSION_AND_HOST LENGTH("5") EXPECT "\r\n");
    expect_response(&c, 100);
    send_text(&c, "hello");
    expect_response(&c, 201);
    client_free(&c);
}

static void test_client_need_not_wait_for_100_continue(void **state) {
    (void)state;
    check_stores(RAW_PUT EXPECT LENGTH("1") "\r\n1", "1");
    check_stores(RAW_PUT EXPECT CODING("chunked") CHUNKED_BODY, "1");
    CHECK_EXCHANGE(.raw = "PUT /{key} HTTP/1.0\r\n" EXPECT LENGTH("1") "\r\n1",
                   .status = 201, .closes = true);
}

/* The connection must be closed, because the server cannot know whether the
 * client will still send the body. */
static void test_rejected_request_gets_no_100_continue(void **state) {
    (void)state;
    check_too_large(RAW_PUT EXPECT LENGTH(OVER_MAX_VALUE) "\r\n");
    CHECK_EXCHANGE("POST /_health", EXPECT LENGTH("1"), .status = 403,
                   .closes = true);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_body_is_not_parsed_as_http),
        cmocka_unit_test(test_unused_body_is_skipped),
        cmocka_unit_test(test_incomplete_body_gets_no_response),
        cmocka_unit_test(test_excessive_length_is_413),
        cmocka_unit_test(test_malformed_length_is_rejected),
        cmocka_unit_test(test_repeated_length_is_rejected),
        cmocka_unit_test(test_coding_is_case_insensitive),
        cmocka_unit_test(test_length_with_coding_is_rejected),
        cmocka_unit_test(test_multiple_codings_are_rejected),
        cmocka_unit_test(test_unknown_coding_is_rejected),
        cmocka_unit_test(test_coding_in_http_1_0_is_rejected),
        cmocka_unit_test(test_chunks_are_concatenated),
        cmocka_unit_test(test_chunk_size_is_hexadecimal),
        cmocka_unit_test(test_chunk_data_may_resemble_last_chunk),
        cmocka_unit_test(test_chunk_extensions_are_not_misread),
        cmocka_unit_test(test_endless_chunk_extension_is_rejected),
        cmocka_unit_test(test_excessive_chunk_size_is_413),
        cmocka_unit_test(test_malformed_chunk_size_is_rejected),
        cmocka_unit_test(test_chunk_lines_must_end_in_crlf),
        cmocka_unit_test(test_chunk_of_wrong_size_is_rejected),
        cmocka_unit_test(test_trailers_are_ignored),
        cmocka_unit_test(test_bare_lf_in_a_trailer_is_rejected),
        cmocka_unit_test(test_waiting_client_gets_100_continue),
        cmocka_unit_test(test_client_need_not_wait_for_100_continue),
        cmocka_unit_test(test_rejected_request_gets_no_100_continue),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
