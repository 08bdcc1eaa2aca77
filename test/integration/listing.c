/* Listing the keys of a standalone node with GET /?list. */

#include "../lib/pipeline.h"

enum { MAX_TARGET = 64 };

static void check_listed(const char *listing, const char *key,
                         size_t expected) {
    size_t count = text_count_lines(listing, key);

    check(count == expected, "%s is listed %zu times, expected %zu", key, count,
          expected);
}

/* ---- Encoding, prefixes and limits */

/* Keys as a listing must print them, so that each line can be appended to
 * "http://host/". */
static const char *const unusual_keys[] = {
    "ls/plain",   "ls/a%20b",  "ls/%00",      "ls/%FF%FE", "ls/100%25",
    "ls/%3F",     "ls/%23x",   "ls/%2B",      "ls/~-._",   "ls//double",
    "ls/end%2F",  "ls/%0A%0D", "ls/%22%3C",   "ls/%5B%5D", "ls/%C3%A9",
    "ls/_in",     "_ls/in",    "_",           "__health",  "%2Fls/conf",
    "x%2F..%2Fy", "x%2F.",     "x/.a/b./...", "...",       "..%2F",
};

static void put_unusual_keys(void) {
    for (size_t i = 0; i < ARRAY_LEN(unusual_keys); i++) {
        char target[MAX_TARGET];

        snprintf(target, sizeof target, "/%s", unusual_keys[i]);
        int status = request_status(shared_node->port, "PUT", target);
        check(status == 201 || status == 204, "PUT %s: %d", target, status);
    }
}

static void test_listed_keys_are_valid_paths(void **state) {
    (void)state;
    put_unusual_keys();
    char *listing = list_keys(shared_node->port, "");
    for (size_t i = 0; i < ARRAY_LEN(unusual_keys); i++)
        check_listed(listing, unusual_keys[i], 1);
    free(listing);
}

static void check_key_count(const char *query, size_t expected) {
    char *listing = list_keys(shared_node->port, query);

    check(text_count(listing, "\n") == expected, "%s lists:\n%s", query,
          listing);
    free(listing);
}

/* Exactly 16 keys start with "ls/". */
static void test_limit_bounds_the_number_of_keys(void **state) {
    (void)state;
    put_unusual_keys();
    check_key_count("&limit=1", 1);
    check_key_count("&prefix=ls/&limit=15", 15);
    check_key_count("&prefix=ls/&limit=17", 16);

    /* This limit would wrap around to 1 in 64 bits. */
    check_key_count("&prefix=ls/&limit=18446744073709551617", 16);
}

static void test_prefix_is_percent_decoded(void **state) {
    (void)state;
    put_unusual_keys();
    char *listing = list_keys(shared_node->port, "&prefix=%6Cs%2F");
    for (size_t i = 0; i < ARRAY_LEN(unusual_keys); i++) {
        bool matches = text_has_prefix(unusual_keys[i], "ls/");
        check_listed(listing, unusual_keys[i], matches ? 1 : 0);
    }
    check(text_count(listing, "\n") == 16, "extra keys in:\n%s", listing);
    free(listing);
}

static void test_prefix_may_be_unencoded_utf8(void **state) {
    (void)state;
    put_unusual_keys();
    char *listing = list_keys(shared_node->port, "=&prefix=ls/\xc3\xa9");
    check(strcmp(listing, "ls/%C3%A9\n") == 0, "got:\n%s", listing);
    free(listing);
}

static void test_prefix_matches_only_the_start_of_a_key(void **state) {
    (void)state;
    put_unusual_keys();
    char *listing = list_keys(shared_node->port, "&prefix=_");
    check_listed(listing, "_", 1);
    check_listed(listing, "ls/_in", 0);
    free(listing);
}

/* The limit on a key's length applies to the decoded prefix. */
static void test_encoded_prefix_may_be_longer_than_a_key(void **state) {
    enum { KEY_BYTES = 700 };
    char target[sizeof "/" + KEY_BYTES] = "/";
    char query[MAX_LIST_TARGET] = "&limit=1&prefix=";
    (void)state;
    for (int i = 0; i < KEY_BYTES; i++) {
        strcat(target, "A");
        strcat(query, "%41");
    }
    int status = request_status(shared_node->port, "PUT", target);
    check(status == 201, "got status %d", status);
    char *listing = list_keys(shared_node->port, query);
    check_listed(listing, target + strlen("/"), 1);
    free(listing);
}

static void test_listing_without_matches_is_empty(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /?list&prefix={key}&limit=10000", .status = 200,
                   .body = "", .header = "Content-Type: text/plain");
}

static void test_invalid_limit_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /?list&limit=0", .status = 400);
    CHECK_EXCHANGE("GET /?list&limit=1x", .status = 400);
    CHECK_EXCHANGE("GET /?list&limit=", .status = 400);
}

static void test_invalid_parameter_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /?list&cursor=0", .status = 400);
    CHECK_EXCHANGE("GET /?list&prefix=%z", .status = 400);
    CHECK_EXCHANGE("GET /?list&a=b", .status = 400);
}

static void test_connection_is_reused_after_a_listing(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"PUT /{key}", .content = "1", .status = 201},
        {"GET /?list", .status = 200},
        {"HEAD /?list", .status = 200},
        {"GET /{key}", .status = 200, .body = "1"},
    });
}

/* ---- Listings that are too long for the socket buffers */

enum { LONG_KEYS = 8000, PADDING_BYTES = 900, BATCH_KEYS = 100 };

/* Apply `method` to the keys "NAME/0/..." to "NAME/7999/...". Each of them
 * takes 2.7 KB in a listing, because its padding is percent-encoded. */
static void write_long_keys(int port, const char *method, const char *name) {
    struct client c = client_make(port);
    char padding[PADDING_BYTES + 1] = "", request[2 * PADDING_BYTES];

    memset(padding, '!', PADDING_BYTES);
    for (int first = 0; first < LONG_KEYS; first += BATCH_KEYS) {
        for (int key = first; key < first + BATCH_KEYS; key++) {
            snprintf(request, sizeof request,
                     "%s /%s/%d/%s" VERSION_AND_HOST "\r\n", method, name, key,
                     padding);
            send_text(&c, request);
        }
        for (int i = 0; i < BATCH_KEYS; i++) {
            int status = client_read_response(&c, false);
            check(status / 100 == 2, "%s: got status %d", method, status);
        }
    }
    client_free(&c);
}

/* Start a listing, and stop reading when its first bytes have arrived. */
static struct client listing_start(int port, const char *version) {
    struct client c = client_make(port);

    send_text(&c, "GET /?list ");
    send_text(&c, version);
    send_text(&c, "\r\nHost: h\r\nConnection: close\r\n\r\n");
    check(client_receive(&c) > 0, "no response: %s", strerror(errno));
    return c;
}

/* Read until the connection ends. Return 0 if it was closed, or an errno. */
static int listing_read_rest(struct client *c) {
    int result;

    do
        result = client_receive(c);
    while (result > 0);
    return result == 0 ? 0 : errno;
}

/* Return how many of the keys "NAME/N/..." are listed. None may appear twice. */
static int count_long_keys(const char *listing, const char *name) {
    bool is_listed[LONG_KEYS] = {false};
    int count = 0;

    for (const char *p = listing; *p != '\0'; p = strchr(p, '\n') + 1) {
        if (strncmp(p, name, strlen(name)) != 0)
            continue;
        int key = atoi(p + strlen(name) + strlen("/"));
        check(!is_listed[key], "%s/%d is listed twice", name, key);
        is_listed[key] = true;
        count++;
    }
    return count;
}

/* The writes also show that a stalled reader holds up nobody else. */
static void test_keys_are_listed_once_despite_writes(void **state) {
    struct server *node = server_start_standalone("-partitions 2");

    (void)state;
    write_long_keys(node->port, "PUT", "stable");
    write_long_keys(node->port, "PUT", "doomed");
    struct client c = listing_start(node->port, "HTTP/1.1");
    write_long_keys(node->port, "PUT", "stable");
    write_long_keys(node->port, "PUT", "new");
    write_long_keys(node->port, "DELETE", "doomed");
    listing_read_rest(&c);
    expect_response(&c, 200);

    assert_int_equal(count_long_keys(c.body, "stable"), LONG_KEYS);
    assert_in_range(count_long_keys(c.body, "new"), 1, LONG_KEYS);

    /* The node cannot have collected the whole response in advance. */
    assert_in_range(count_long_keys(c.body, "doomed"), 0, LONG_KEYS - 1);
    client_free(&c);
    server_stop(node);
}

static void test_http_1_0_listing_ends_with_the_connection(void **state) {
    struct server *node = server_start_standalone("-partitions 2");

    (void)state;
    write_long_keys(node->port, "PUT", "key");
    struct client c = listing_start(node->port, "HTTP/1.0");
    assert_int_equal(listing_read_rest(&c), 0);

    size_t headers_len = client_headers_len(&c);
    string_assign(&c.body, c.input + headers_len, c.input_len - headers_len);
    assert_int_equal(count_long_keys(c.body, "key"), LONG_KEYS);
    assert_int_equal(text_count(c.body, "\n"), LONG_KEYS);
    client_free(&c);
    server_stop(node);
}

/* Check that two listings look failed if `interrupt` happens meanwhile. */
static void check_failure_is_visible(void (*interrupt)(struct server *node)) {
    struct server *node = server_start_standalone("-partitions 1");

    write_long_keys(node->port, "PUT", "key");
    struct client old = listing_start(node->port, "HTTP/1.0");
    struct client new = listing_start(node->port, "HTTP/1.1");
    interrupt(node);
    assert_int_equal(listing_read_rest(&old), ECONNRESET);
    listing_read_rest(&new);
    assert_int_equal(client_parse_response(&new, false), RESPONSE_INCOMPLETE);
    client_free(&old);
    client_free(&new);
}

static void test_listing_looks_failed_if_the_node_is_killed(void **state) {
    (void)state;
    check_failure_is_visible(server_kill);
}

static void truncate_log(struct server *node) {
    struct command_result result;

    run_command(&result, ": >%s/000.log", node->dir);
    check(result.exit_code == 0, "%s", result.err);
}

static void test_listing_looks_failed_if_a_batch_fails(void **state) {
    (void)state;
    check_failure_is_visible(truncate_log);
}

/* ---- Listing after mass deletion */

/* Apply `method` to 150,000 keys, in pipelined batches. */
static void write_many_keys(struct client *c, const char *method,
                            int expected_status) {
    enum { KEYS = 150000, MAX_REQUEST = 80 };
    char batch[BATCH_KEYS * MAX_REQUEST];

    for (int first = 0; first < KEYS; first += BATCH_KEYS) {
        char *end = batch;

        for (int key = first; key < first + BATCH_KEYS; key++)
            end += sprintf(end, "%s /%d" VERSION_AND_HOST "\r\n", method, key);
        send_text(c, batch);
        for (int i = 0; i < BATCH_KEYS; i++)
            expect_response(c, expected_status);
    }
}

/* With a single partition, the listing has to cross one very long stretch of
 * the index that holds no live key. */
static void test_listing_skips_many_deleted_keys(void **state) {
    struct server *node = server_start_standalone("-partitions 1");
    struct client c = client_make(node->port);
    (void)state;
    write_many_keys(&c, "PUT", 201);
    write_many_keys(&c, "DELETE", 204);
    expect_put(&c, "/last", "1", 201);
    char *listing = list_keys(node->port, "");
    check(strcmp(listing, "last\n") == 0, "got:\n%s", listing);
    free(listing);
    client_free(&c);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_listed_keys_are_valid_paths),
        cmocka_unit_test(test_limit_bounds_the_number_of_keys),
        cmocka_unit_test(test_prefix_is_percent_decoded),
        cmocka_unit_test(test_prefix_may_be_unencoded_utf8),
        cmocka_unit_test(test_prefix_matches_only_the_start_of_a_key),
        cmocka_unit_test(test_encoded_prefix_may_be_longer_than_a_key),
        cmocka_unit_test(test_listing_without_matches_is_empty),
        cmocka_unit_test(test_invalid_limit_is_rejected),
        cmocka_unit_test(test_invalid_parameter_is_rejected),
        cmocka_unit_test(test_connection_is_reused_after_a_listing),
        cmocka_unit_test(test_keys_are_listed_once_despite_writes),
        cmocka_unit_test(test_http_1_0_listing_ends_with_the_connection),
        cmocka_unit_test(test_listing_looks_failed_if_the_node_is_killed),
        cmocka_unit_test(test_listing_looks_failed_if_a_batch_fails),
        cmocka_unit_test(test_listing_skips_many_deleted_keys),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
