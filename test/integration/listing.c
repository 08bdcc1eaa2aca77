/* Listing the keys of a standalone node with GET /?list. */

#include "../lib/pipeline.h"

enum { MAX_TARGET = 64 };

/* Return all pages of a listing, concatenated. The caller frees the result. */
static char *list_keys(const char *query, size_t *page_count) {
    return list_all_keys(&shared_node->port, 1, query, NULL, page_count);
}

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
    "ls/plain",    "ls/a%20b",      "ls/%00",      "ls/%FF%FE", "ls/100%25",
    "ls/%3F",      "ls/%23x",       "ls/%2B",      "ls/~-._",   "ls//double",
    "ls/end%2F",   "ls/%0A%0D",     "ls/%22%3C",   "ls/%5B%5D", "ls/%C3%A9",
    "ls/_in",      "_ls/in",        "_",           "__health",  "%2Fls/conf",
    "x%2F..%2Fy",  "x%2F.",         "x/.a/b./...", "?key=.",    "?key=..",
    "?key=_ready", "?key=_nodes/a",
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
    size_t pages;

    (void)state;
    put_unusual_keys();
    char *listing = list_keys("&limit=5", &pages);
    for (size_t i = 0; i < ARRAY_LEN(unusual_keys); i++)
        check_listed(listing, unusual_keys[i], 1);
    free(listing);
}

static void test_limit_bounds_the_page_size(void **state) {
    size_t pages;

    (void)state;
    put_unusual_keys();
    char *listing = list_keys("&limit=5", &pages);
    size_t keys = text_count(listing, "\n");
    check(keys <= 5 * pages, "%zu keys on %zu pages", keys, pages);
    free(listing);
}

/* Exactly 16 keys start with "ls/", so there must be no second page either. */
static void test_prefix_is_percent_decoded(void **state) {
    size_t pages;

    (void)state;
    put_unusual_keys();
    char *listing = list_keys("&prefix=%6Cs%2F&limit=16", &pages);
    for (size_t i = 0; i < ARRAY_LEN(unusual_keys); i++) {
        bool matches = text_has_prefix(unusual_keys[i], "ls/");
        check_listed(listing, unusual_keys[i], matches ? 1 : 0);
    }
    check(text_count(listing, "\n") == 16, "extra keys in:\n%s", listing);
    check(pages == 1, "got %zu pages", pages);
    free(listing);
}

static void test_prefix_may_be_unencoded_utf8(void **state) {
    size_t pages;

    (void)state;
    put_unusual_keys();
    char *listing = list_keys("=&prefix=ls/\xc3\xa9", &pages);
    check(strcmp(listing, "ls/%C3%A9\n") == 0, "got:\n%s", listing);
    free(listing);
}

static void test_prefix_matches_only_the_start_of_a_key(void **state) {
    size_t pages;

    (void)state;
    put_unusual_keys();
    char *listing = list_keys("&prefix=_&limit=2", &pages);
    check_listed(listing, "_", 1);
    check_listed(listing, "ls/_in", 0);
    free(listing);
}

/* The limit on a key's length applies to the decoded prefix. */
static void test_encoded_prefix_may_be_longer_than_a_key(void **state) {
    enum { KEY_BYTES = 700 };
    char target[sizeof "/" + KEY_BYTES] = "/";
    char query[MAX_LIST_TARGET] = "&limit=1&prefix=";
    size_t pages;

    (void)state;
    for (int i = 0; i < KEY_BYTES; i++) {
        strcat(target, "A");
        strcat(query, "%41");
    }
    int status = request_status(shared_node->port, "PUT", target);
    check(status == 201, "got status %d", status);
    char *listing = list_keys(query, &pages);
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
    CHECK_EXCHANGE("GET /?list&limit=10001", .status = 400);
    CHECK_EXCHANGE("GET /?list&limit=1x", .status = 400);
    CHECK_EXCHANGE("GET /?list&limit=", .status = 400);

    /* This limit would wrap around to 1 in 64 bits. */
    CHECK_EXCHANGE("GET /?list&limit=18446744073709551617", .status = 400);
}

static void test_invalid_parameter_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /?list&cursor=!", .status = 400);
    CHECK_EXCHANGE("GET /?list&prefix=%z", .status = 400);
    CHECK_EXCHANGE("GET /?list&a=b", .status = 400);
}

/* ---- Listing while the keys change */

enum {
    STABLE_KEYS = 400,  /* "stable/N" exist during every listing. */
    DOOMED_KEYS = 2000, /* "doomed/N" are deleted during the listings. */
    NEW_KEYS = 8000,    /* "new/N" are created during the listings. */
    CHANGES_PER_PAGE = 200
};

static void write_numbered_key(struct client *c, const char *method,
                               const char *prefix, size_t number) {
    char target[MAX_TARGET];

    snprintf(target, sizeof target, "/%s/%zu", prefix, number);
    int status = client_request_text(c, method, target, NULL);
    check(status / 100 == 2 || status == 404, "%s %s: %d", method, target,
          status);
}

/* Overwrite half of the stable keys, delete some keys and create others. */
static void change_keys(size_t page) {
    struct client c = client_make(shared_node->port);
    size_t first = page * CHANGES_PER_PAGE % NEW_KEYS;

    for (size_t i = first; i < first + CHANGES_PER_PAGE; i++) {
        write_numbered_key(&c, "PUT", "stable", i % STABLE_KEYS);
        write_numbered_key(&c, "DELETE", "doomed", i);
        write_numbered_key(&c, "PUT", "new", i);
    }
    client_free(&c);
}

/* Check that a listing has each stable key once, no new key twice, and not the
 * key that was deleted before it began. */
static void check_listing_is_consistent(const char *query,
                                        void (*after_page)(size_t page)) {
    enum { NEW_KEY_STRIDE = 19 }; /* Checking every new key would be slow. */
    char key[MAX_TARGET];
    size_t pages;
    char *listing =
        list_all_keys(&shared_node->port, 1, query, after_page, &pages);

    for (int i = 0; i < STABLE_KEYS; i++) {
        snprintf(key, sizeof key, "stable/%d", i);
        check_listed(listing, key, 1);
    }
    for (int i = 0; i < NEW_KEYS; i += NEW_KEY_STRIDE) {
        snprintf(key, sizeof key, "new/%d", i);
        check(text_count_lines(listing, key) <= 1, "%s is listed twice", key);
    }
    check_listed(listing, "deleted", 0);
    free(listing);
}

static void test_keys_are_listed_once_despite_writes(void **state) {
    struct client c = client_make(shared_node->port);

    (void)state;
    for (size_t i = 0; i < STABLE_KEYS; i++)
        write_numbered_key(&c, "PUT", "stable", i);
    for (size_t i = 0; i < DOOMED_KEYS; i++)
        write_numbered_key(&c, "PUT", "doomed", i);
    expect_put(&c, "/deleted", "", 201);
    expect_status(&c, "DELETE", "/deleted", NULL, NULL, 204);
    client_free(&c);

    check_listing_is_consistent("&limit=97", change_keys);
    check_listing_is_consistent("&prefix=stable/&limit=30", change_keys);
    check_listing_is_consistent("", NULL);
}

/* ---- Listing after mass deletion */

/* Apply `method` to 150,000 keys, in pipelined batches. */
static void write_many_keys(struct client *c, const char *method,
                            int expected_status) {
    enum { KEYS = 150000, BATCH_KEYS = 100, MAX_REQUEST = 80 };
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
    size_t pages;

    (void)state;
    write_many_keys(&c, "PUT", 201);
    write_many_keys(&c, "DELETE", 204);
    expect_put(&c, "/last", "1", 201);
    char *listing = list_all_keys(&node->port, 1, "", NULL, &pages);
    check(strcmp(listing, "last\n") == 0, "got:\n%s", listing);
    free(listing);
    client_free(&c);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_listed_keys_are_valid_paths),
        cmocka_unit_test(test_limit_bounds_the_page_size),
        cmocka_unit_test(test_prefix_is_percent_decoded),
        cmocka_unit_test(test_prefix_may_be_unencoded_utf8),
        cmocka_unit_test(test_prefix_matches_only_the_start_of_a_key),
        cmocka_unit_test(test_encoded_prefix_may_be_longer_than_a_key),
        cmocka_unit_test(test_listing_without_matches_is_empty),
        cmocka_unit_test(test_invalid_limit_is_rejected),
        cmocka_unit_test(test_invalid_parameter_is_rejected),
        cmocka_unit_test(test_keys_are_listed_once_despite_writes),
        cmocka_unit_test(test_listing_skips_many_deleted_keys),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
