/* Storing, reading and deleting values on a standalone node, their content
 * types, and the size limit. See large_values.c for very large values. */

#include "../lib/pipeline.h"

static void test_missing_key_is_404_with_empty_body(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /{key}", .status = 404, .body = "",
                   .header = "Content-Length: 0");
    CHECK_EXCHANGE("HEAD /{key}", .status = 404);
}

static void test_put_creates_then_replaces(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}", .status = 200, .body = "1",
         .header = "Accept-Ranges: bytes"},
    });
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"PUT /{key}", .content = "2", .status = 204, .header = "ETag: \""},
        {"GET /{key}", .status = 200, .body = "2", .header = "ETag: \""},
    });
}

static void test_post_works_like_put(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"POST /{key}", .content = "1", .status = 201},
        {"POST /{key}", .content = "2", .status = 204},
        {"GET /{key}", .status = 200, .body = "2"},
    });
}

static void test_empty_value_is_stored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "", .status = 201},
        {"GET /{key}", .status = 200, .body = ""},
    });

    /* A request without Content-Length has an empty body. */
    CHECK_PIPELINE({
        {"PUT /{key}", .status = 201},
        {"GET /{key}", .status = 200, .body = "",
         .header = "Content-Length: 0"},
    });
}

static void test_head_reports_length_without_body(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "0123456789", .status = 201},
        {"HEAD /{key}", .status = 200, .header = "Content-Length: 10"},
    });
}

static void test_delete_removes_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"DELETE /{key}", .status = 204},
        {"DELETE /{key}", .status = 404, .body = ""},
        {"GET /{key}", .status = 404, .body = ""},
    });
}

static void test_stale_read_returns_local_value(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /{key}?stale", .status = 200, .body = "1"},
    });
}

/* ---- Content types */

static void test_content_type_is_stored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Type: text/plain; charset=utf-8\r\n",
         .content = "1", .status = 201},
        {"HEAD /{key}", .status = 200,
         .header = "Content-Type: text/plain; charset=utf-8"},
    });
}

static void test_write_without_content_type_resets_it(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Type: a/b\r\n", .content = "1", .status = 201},
        {"PUT /{key}", .content = "1", .status = 204},
        {"HEAD /{key}", .status = 200, .no_header = "Content-Type"},
    });
}

/* `curl -d` sends this type whatever the data is. */
static void test_form_content_type_is_ignored(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Type: application/x-www-form-urlencoded\r\n",
         .content = "1", .status = 201},
        {"HEAD /{key}", .status = 200, .no_header = "Content-Type"},
        {"PUT /{key}",
         "Content-Type: application/x-www-form-urlencoded; a=b\r\n",
         .content = "1", .status = 204},
        {"HEAD /{key}", .status = 200, .no_header = "Content-Type"},
    });
}

/* The body would have the form's boundaries around the file. */
static void test_multipart_form_is_rejected(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"POST /{key}",
         "Content-Type: Multipart/Form-Data ; boundary={127*b}\r\n",
         .content = "1", .status = 415},
        {"GET /{key}", .status = 404},
    });
}

static void test_content_type_is_limited_to_127_bytes(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Type: x/{125*y}\r\n", .content = "1",
         .status = 201},
        {"GET /{key}", .status = 200, .body = "1",
         .header = "Content-Type: x/yyy"},
    });
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Type: x/{126*y}\r\n", .content = "1",
         .status = 400},
        {"GET /{key}", .status = 404},
    });
}

/* The encoding would not be stored, so readers could not decode the value. */
static void test_content_encoding_is_rejected(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", "Content-Encoding: gzip\r\n", .content = "\x1f\x8b",
         .status = 415},
        {"GET /{key}", .status = 404},
    });
}

/* ---- The -maxValue limit */

/* Random bytes, one more than the node accepts. */
static char random_bytes[SHARED_MAX_VALUE + 1];

static void put_largest_value(struct client *c, const char *target) {
    for (size_t i = 0; i < sizeof random_bytes; i++)
        random_bytes[i] = (char)random_next(&sandbox.random);
    client_request(c, "PUT", target, NULL, random_bytes, SHARED_MAX_VALUE);
    check(c->status == 201, "got status %d", c->status);
}

static void check_largest_value(struct client *c, const char *target) {
    expect_get(c, target, 200);
    check(c->body_len == SHARED_MAX_VALUE, "got %zu bytes", c->body_len);
    check(memcmp(c->body, random_bytes, SHARED_MAX_VALUE) == 0,
          "the value has changed");
}

static void test_value_of_max_size_is_stored(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    put_largest_value(&c, "/largest");
    check_largest_value(&c, "/largest");
    client_free(&c);
}

/* The client sends the whole body, without waiting for "100 Continue". It must
 * still receive the error, and the old value must survive. */
static void test_value_over_max_size_is_rejected(void **state) {
    struct client c = client_make(shared_node->port);
    char chunk_size[32];

    (void)state;
    put_largest_value(&c, "/limit");
    client_request(&c, "PUT", "/limit", NULL, random_bytes,
                   sizeof random_bytes);
    check(c.status == 413, "got status %d", c.status);
    check(strstr(c.body, "maxValue") != NULL,
          "the error does not name the flag: %s", c.body);
    client_disconnect(&c);

    snprintf(chunk_size, sizeof chunk_size, "%zx\r\n", sizeof random_bytes);
    send_text(&c, "PUT /limit" VERSION_AND_HOST);
    send_text(&c, "Transfer-Encoding: chunked\r\n\r\n");
    send_text(&c, chunk_size);
    client_send(&c, random_bytes, sizeof random_bytes);
    expect_response(&c, 413);
    client_disconnect(&c);

    check_largest_value(&c, "/limit");
    client_free(&c);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_missing_key_is_404_with_empty_body),
        cmocka_unit_test(test_put_creates_then_replaces),
        cmocka_unit_test(test_post_works_like_put),
        cmocka_unit_test(test_empty_value_is_stored),
        cmocka_unit_test(test_head_reports_length_without_body),
        cmocka_unit_test(test_delete_removes_value),
        cmocka_unit_test(test_stale_read_returns_local_value),
        cmocka_unit_test(test_content_type_is_stored),
        cmocka_unit_test(test_write_without_content_type_resets_it),
        cmocka_unit_test(test_form_content_type_is_ignored),
        cmocka_unit_test(test_multipart_form_is_rejected),
        cmocka_unit_test(test_content_type_is_limited_to_127_bytes),
        cmocka_unit_test(test_content_encoding_is_rejected),
        cmocka_unit_test(test_value_of_max_size_is_stored),
        cmocka_unit_test(test_value_over_max_size_is_rejected),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
