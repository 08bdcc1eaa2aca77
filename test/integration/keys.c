/* How a request's path becomes a key, and which paths are not keys. */

#include "../lib/pipeline.h"

static void test_slashes_are_part_of_the_key(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}/a//b/", .content = "1", .status = 201},
        {"GET /{key}", .status = 404},
        {"GET /{key}/a//b/", .status = 200, .body = "1"},
    });
}

static void test_dot_segments_are_part_of_the_key(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}/x/../y", .content = "1", .status = 201},
        {"GET /{key}/y", .status = 404},
        {"GET /{key}/x/../y", .status = 200, .body = "1"},
    });
}

static void test_key_is_percent_decoded(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}%2f%4A%4b", .content = "1", .status = 201},
        {"GET /{key}/JK", .status = 200, .body = "1"},
    });

    /* An encoded question mark does not start a query. */
    CHECK_EXCHANGE("GET /{key}%3Fa=b", .status = 404);
}

static void test_key_is_decoded_only_once(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}%2541", .content = "1", .status = 201},
        {"GET /{key}A", .status = 404},
        {"GET /{key}%2541", .status = 200, .body = "1"},
    });
}

static void test_plus_sign_is_not_a_space(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}+a", .content = "1", .status = 201},
        {"GET /{key}%20a", .status = 404},
        {"GET /{key}%2Ba", .status = 200, .body = "1"},
    });
}

static void test_key_may_contain_any_byte(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}%00%0d%0A%ff", .content = "1", .status = 201},
        {"GET /{key}%00%0d%0a%FF", .status = 200, .body = "1"},
        {"GET /{key}", .status = 404},
    });
}

/* RFC 3986 requires these characters to be encoded, but not all clients do. */
static void test_unencoded_characters_are_not_misread(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}_a|b{c}", .content = "1", .status = 201, .or_status = 400},
        {"GET /{key}_a%7Cb%7bc%7d", .status = 200, .body = "1"},
    });
    CHECK_EXCHANGE("GET /{key}\xc3\xa9", .status = 404, .or_status = 400);
}

static void test_bad_percent_encoding_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}%", .status = 400);
    CHECK_EXCHANGE("GET /{key}%4", .status = 400);
    CHECK_EXCHANGE("GET /{key}%4g", .status = 400);
    CHECK_EXCHANGE("PUT /{key}%+4", .content = "1", .status = 400);
}

/* The limit applies after decoding. {key} accounts for 8 of the bytes. */
static void test_key_is_limited_to_1024_bytes(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}{1016*k}", .content = "1", .status = 201},
        {"GET /{key}{1015*k}%6b", .status = 200, .body = "1"},
    });
    CHECK_EXCHANGE("PUT /{key}{1017*k}", .content = "1", .status = 400);
}

static void test_unknown_query_on_key_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}?a=b", .status = 400);
    CHECK_EXCHANGE("GET /{key}?list", .status = 400);
    CHECK_EXCHANGE("DELETE /{key}?a", .status = 400);
    CHECK_PIPELINE({
        {"PUT /{key}?a", .content = "1", .status = 400},
        {"GET /{key}", .status = 404},
    });
}

static void test_leading_underscore_is_reserved(void **state) {
    (void)state;
    CHECK_EXCHANGE("PUT /_{key}", .content = "1", .status = 403);
    CHECK_EXCHANGE("GET /_{key}", .status = 404,
                   .header = "Content-Type: text/plain");
}

static void test_encoded_leading_underscore_is_a_key(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /%5F{key}", .content = "1", .status = 201},
        {"GET /%5f{key}", .status = 200, .body = "1"},
        {"GET /_{key}", .status = 404},
    });
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_slashes_are_part_of_the_key),
        cmocka_unit_test(test_dot_segments_are_part_of_the_key),
        cmocka_unit_test(test_key_is_percent_decoded),
        cmocka_unit_test(test_key_is_decoded_only_once),
        cmocka_unit_test(test_plus_sign_is_not_a_space),
        cmocka_unit_test(test_key_may_contain_any_byte),
        cmocka_unit_test(test_unencoded_characters_are_not_misread),
        cmocka_unit_test(test_bad_percent_encoding_is_rejected),
        cmocka_unit_test(test_key_is_limited_to_1024_bytes),
        cmocka_unit_test(test_unknown_query_on_key_is_rejected),
        cmocka_unit_test(test_leading_underscore_is_reserved),
        cmocka_unit_test(test_encoded_leading_underscore_is_a_key),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
