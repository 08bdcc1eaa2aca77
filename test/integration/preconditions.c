/* Conditional requests: ETag, If-Match and If-None-Match (RFC 9110, 13). */

#include "../lib/pipeline.h"

#define IF_EXISTS  "If-Match: *\r\n"
#define IF_MISSING "If-None-Match: *\r\n"

/* This ETag is well formed, but no record ever has it. */
#define IF_MATCH_OTHER      "If-Match: \"0000000000000001\"\r\n"
#define IF_NONE_MATCH_OTHER "If-None-Match: \"0000000000000001\"\r\n"

static void test_put_if_missing_only_creates(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", IF_MISSING, .content = "1", .status = 201},
        {"PUT /{key}", IF_MISSING, .content = "2", .status = 412},
        {"GET /{key}", .status = 200, .body = "1"},
    });
}

static void test_put_if_exists_only_replaces(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", IF_EXISTS, .content = "1", .status = 412},
        {"PUT /{key}", .content = "1", .status = 201},
        {"PUT /{key}", IF_EXISTS, .content = "1", .status = 204},
    });
}

static void test_put_compares_other_etag(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"PUT /{key}", IF_MATCH_OTHER, .content = "2", .status = 412},
        {"GET /{key}", .status = 200, .body = "1"},
    });
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"PUT /{key}", IF_NONE_MATCH_OTHER, .content = "2", .status = 204},
        {"GET /{key}", .status = 200, .body = "2"},
    });
}

static void test_delete_honors_preconditions(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"DELETE /{key}", IF_MATCH_OTHER, .status = 412},
        {"DELETE /{key}", IF_MISSING, .status = 412},
        {"GET /{key}", .status = 200, .body = "1"},
    });
    CHECK_PIPELINE({
        {"DELETE /{key}", IF_EXISTS, .status = 412},
        {"PUT /{key}", .content = "1", .status = 201},
        {"DELETE /{key}", IF_EXISTS, .status = 204},
    });
}

static void test_read_with_failed_if_match_is_412(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}", IF_MATCH_OTHER, .status = 412},
        {"GET /{key}", IF_EXISTS, .status = 200, .body = "1"},
    });
}

static void test_read_with_failed_if_none_match_is_304(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}", IF_MISSING, .status = 304},
        {"GET /{key}", IF_NONE_MATCH_OTHER, .status = 200, .body = "1"},
    });
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"HEAD /{key}", IF_MISSING, .status = 304, .header = "ETag: \""},
    });
}

static void test_conditional_read_of_missing_key_is_404(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}", IF_MISSING, .status = 404);
}

static void test_unquoted_etag_is_rejected(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "If-Match: abc\r\n", .content = "1", .status = 400},
        {"PUT /{key}", "If-None-Match: \"abc\r\n", .content = "1",
         .status = 400},
        {"PUT /{key}", "If-None-Match: abc\"\r\n", .content = "1",
         .status = 400},
        {"GET /{key}", .status = 404},
    });
}

/* ---- Preconditions with an ETag that the server has returned */

/* A key under test, and the ETag that we last saw for it. */
struct tagged_key {
    struct client client;
    const char *target;
    char etag[MAX_ETAG];
};

static struct tagged_key tagged_key_create(const char *target) {
    struct tagged_key key = {.client = client_make(shared_node->port),
                             .target = target};

    expect_put(&key.client, target, "1", 201);
    response_etag(&key.client, key.etag);
    return key;
}

/* Send a request with one precondition, in which %s stands for `key->etag`. */
static void expect_conditional(struct tagged_key *key, const char *method,
                               const char *precondition, int expected) {
    const char *body = strcmp(method, "PUT") == 0 ? "2" : NULL;
    char header[MAX_HEADER_VALUE];

    snprintf(header, sizeof header - strlen("\r\n"), precondition, key->etag);
    strcat(header, "\r\n");
    expect_status(&key->client, method, key->target, header, body, expected);
}

static void test_etag_identifies_one_write(void **state) {
    struct tagged_key key = tagged_key_create("/etag");
    char etag[MAX_ETAG];

    (void)state;
    fetch_etag(&key.client, key.target, etag);
    check(strcmp(etag, key.etag) == 0, "PUT returned %s, HEAD returned %s",
          key.etag, etag);

    /* The ETag changes even if the value does not. */
    expect_put(&key.client, key.target, "1", 204);
    fetch_etag(&key.client, key.target, etag);
    check(strcmp(etag, key.etag) != 0, "two writes have the ETag %s", etag);
    client_free(&key.client);
}

static void test_if_none_match_uses_weak_comparison(void **state) {
    struct tagged_key key = tagged_key_create("/weak");

    (void)state;
    expect_conditional(&key, "GET", "If-None-Match: %s", 304);
    expect_conditional(&key, "GET", "If-None-Match: %s,", 304);
    expect_conditional(&key, "HEAD", "If-None-Match: \"x\" , W/%s", 304);
    expect_conditional(&key, "GET", "If-None-Match: \"x\"", 200);
    client_free(&key.client);
}

static void test_if_match_uses_strong_comparison(void **state) {
    struct tagged_key key = tagged_key_create("/strong");

    (void)state;
    expect_conditional(&key, "GET", "If-Match: \"x\", %s", 200);
    expect_conditional(&key, "GET", "If-Match: \"x\"", 412);
    expect_conditional(&key, "GET", "If-Match: W/%s", 412);
    client_free(&key.client);
}

static void test_compare_and_swap_succeeds_once(void **state) {
    struct tagged_key key = tagged_key_create("/swap");

    (void)state;
    expect_conditional(&key, "PUT", "If-None-Match: %s", 412);
    expect_conditional(&key, "PUT", "If-Match: \"x\"", 412);
    expect_conditional(&key, "PUT", "If-Match: %s", 204);
    expect_conditional(&key, "PUT", "If-Match: %s", 412);

    fetch_etag(&key.client, key.target, key.etag);
    expect_conditional(&key, "PUT", "If-Match: %s", 204);
    client_free(&key.client);
}

static void test_etag_of_deleted_value_matches_nothing(void **state) {
    struct tagged_key key = tagged_key_create("/deleted");

    (void)state;
    expect_conditional(&key, "DELETE", "If-None-Match: %s", 412);
    expect_conditional(&key, "DELETE", "If-Match: %s", 204);
    expect_conditional(&key, "DELETE", "If-Match: %s", 412);
    expect_conditional(&key, "PUT", "If-Match: %s", 412);
    client_free(&key.client);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_put_if_missing_only_creates),
        cmocka_unit_test(test_put_if_exists_only_replaces),
        cmocka_unit_test(test_put_compares_other_etag),
        cmocka_unit_test(test_delete_honors_preconditions),
        cmocka_unit_test(test_read_with_failed_if_match_is_412),
        cmocka_unit_test(test_read_with_failed_if_none_match_is_304),
        cmocka_unit_test(test_conditional_read_of_missing_key_is_404),
        cmocka_unit_test(test_unquoted_etag_is_rejected),
        cmocka_unit_test(test_etag_identifies_one_write),
        cmocka_unit_test(test_if_none_match_uses_weak_comparison),
        cmocka_unit_test(test_if_match_uses_strong_comparison),
        cmocka_unit_test(test_compare_and_swap_succeeds_once),
        cmocka_unit_test(test_etag_of_deleted_value_matches_nothing),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
