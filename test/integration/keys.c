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

static void test_dot_segments_are_removed(void **state) {
    /* Each path is followed by the result of RFC 3986, section 5.2.4. */
    static const char *const paths[][2] = {
        {"/d1/b/c/./../../g", "/d1/g"}, {"/../../d2", "/d2"},
        {"/d3/x/..", "/d3/"},           {"/d4/.", "/d4/"},
        {"/d5//../x", "/d5/x"},         {"/d6/a%2Fb/../c", "/d6/c"},
        {"/x/..//d7", "/%2Fd7"},        {"/./d8/.../.a/b.", "/d8/.../.a/b."}};
    struct client c = client_make(shared_node->port);

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(paths); i++) {
        expect_put(&c, paths[i][0], "1", 201);
        expect_get(&c, paths[i][1], 200);
    }
    expect_put(&c, "/x/..", "1", 403);
    client_free(&c);
}

static void test_encoded_dot_segments_are_part_of_the_key(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}/x/%2E%2E/y", .content = "1", .status = 201},
        {"GET /{key}/y", .status = 404},
        {"GET /{key}/x%2F..%2Fy", .status = 200, .body = "1"},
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
}

static void test_bytes_above_127_need_no_encoding(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}\xc3\xa9\xff", .content = "1", .status = 201},
        {"GET /{key}%C3%A9%FF?\x80", .status = 200, .body = "1"},
    });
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

static void test_unknown_query_on_key_is_ignored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}?stale&v=3", .content = "1", .status = 201},
        {"GET /{key}?list&key=a&%", .status = 200, .body = "1"},
        {"DELETE /{key}?stale", .status = 204},
    });
}

static void test_key_may_begin_with_underscore(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    expect_get(&c, "/_next/app.js", 404);
    check(c.body_len == 0, "a missing key has the body %s", c.body);
    expect_put(&c, "/_next/app.js", "1", 201);
    expect_get(&c, "/%5Fnext/app.js", 200);

    /* These only resemble reserved paths. */
    expect_put(&c, "/_", "1", 201);
    expect_put(&c, "/_nodes", "1", 201);
    expect_put(&c, "/_ready/", "1", 201);
    expect_put(&c, "/_READY", "1", 201);
    expect_put(&c, "//_ready", "1", 201);
    expect_put(&c, "/%255Fready", "1", 201);
    client_free(&c);
}

static void test_paths_are_reserved_however_encoded(void **state) {
    static const char *const paths[] = {"/",
                                        "/%5Fhealth",
                                        "/_re%61dy",
                                        "/a/../_metrics",
                                        "/./_ring",
                                        "/%5fcluster_status",
                                        "/_nodes%5Fdiscovery",
                                        "/%5Fnodes_discovery_plain",
                                        "/_nodes%2Fa",
                                        "/%5Fnodes/a/b"};
    struct client c = client_make(shared_node->port);

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(paths); i++) {
        expect_put(&c, paths[i], "1", 403);
        expect_status(&c, "POST", paths[i], NULL, "1", 403);
        expect_status(&c, "DELETE", paths[i], NULL, NULL, 403);
        expect_get(&c, paths[i], 200);
    }
    client_free(&c);
}

/* No URL could name these keys in a browser. */
static void test_dot_keys_are_reserved(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /%2E", .content = "1", .status = 403},
        {"POST /%2e%2E", .content = "1", .status = 403},
        {"DELETE /.%2E", .status = 403},
        {"GET /%2E%2E", .status = 404},
    });
}

static void test_query_does_not_name_a_key(void **state) {
    (void)state;
    CHECK_EXCHANGE("PUT /?key={key}", .content = "1", .status = 403);
    CHECK_EXCHANGE("GET /?key={key}", .status = 400);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_slashes_are_part_of_the_key),
        cmocka_unit_test(test_dot_segments_are_removed),
        cmocka_unit_test(test_encoded_dot_segments_are_part_of_the_key),
        cmocka_unit_test(test_key_is_percent_decoded),
        cmocka_unit_test(test_key_is_decoded_only_once),
        cmocka_unit_test(test_plus_sign_is_not_a_space),
        cmocka_unit_test(test_key_may_contain_any_byte),
        cmocka_unit_test(test_unencoded_characters_are_not_misread),
        cmocka_unit_test(test_bytes_above_127_need_no_encoding),
        cmocka_unit_test(test_bad_percent_encoding_is_rejected),
        cmocka_unit_test(test_key_is_limited_to_1024_bytes),
        cmocka_unit_test(test_unknown_query_on_key_is_ignored),
        cmocka_unit_test(test_key_may_begin_with_underscore),
        cmocka_unit_test(test_paths_are_reserved_however_encoded),
        cmocka_unit_test(test_dot_keys_are_reserved),
        cmocka_unit_test(test_query_does_not_name_a_key),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
