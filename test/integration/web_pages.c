/* Requests from web pages: the Origin header, -allowOrigin and CORS. See
 * real_clients.c for the same rules in a browser. */

#include "../lib/pipeline.h"

#define LISTED   "http://app.example:3000"
#define UNLISTED "http://app.example"

#define ORIGIN(origin) "Origin: " origin "\r\n"
#define PREFLIGHT                            \
    "Access-Control-Request-Method: PUT\r\n" \
    "Access-Control-Request-Headers: if-match\r\n"

static struct client connect_to_node_with(const char *allowed_origins) {
    char flags[MAX_COMMAND];

    snprintf(flags, sizeof flags, "-partitions 1 -allowOrigin '%s'",
             allowed_origins);
    return client_make(server_start_standalone(flags)->port);
}

/* Check that a header of the latest response contains `text`. */
static void check_header(const struct client *c, const char *name,
                         const char *text) {
    char value[MAX_HEADER_VALUE] = "";

    client_header(c, name, value, sizeof value);
    check(strstr(value, text) != NULL, "expected %s in %s:\n%s", text, name,
          c->headers);
}

static void check_no_cors(const struct client *c) {
    check(strstr(c->headers, "Access-Control") == NULL, "got:\n%s", c->headers);
}

/* Check that a page with this Origin header can neither write nor see a
 * response. */
static void check_origin_is_rejected(struct client *c, const char *origin) {
    static const char *const methods[] = {"PUT", "POST", "DELETE"};

    client_request_text(c, "PUT", "/greeting", "hello");
    for (size_t i = 0; i < ARRAY_LEN(methods); i++) {
        expect_status(c, methods[i], "/greeting", origin, "all=lost", 403);
        check(strstr(c->body, "-allowOrigin") != NULL, "got: %s", c->body);
        check_no_cors(c);
    }
    expect_status(c, "DELETE", "/_nodes/delete/node1", origin, NULL, 403);
    expect_status(c, "OPTIONS", "/greeting", origin, NULL, 204);
    check_no_cors(c);
    expect_status(c, "GET", "/greeting", origin, NULL, 200);
    check(strcmp(c->body, "hello") == 0, "the value is now %s", c->body);
    check_no_cors(c);
}

static void test_no_page_may_write_by_default(void **state) {
    struct client c =
        client_make(server_start_standalone("-partitions 1")->port);

    (void)state;
    check_origin_is_rejected(&c, ORIGIN(UNLISTED));
    check_origin_is_rejected(&c, ORIGIN("null"));
    check_origin_is_rejected(&c, ORIGIN(""));

    /* A stored page has the node's own origin, which is no exception. */
    check_origin_is_rejected(&c, ORIGIN("http://h"));
    client_free(&c);
}

static void test_origin_must_match_exactly(void **state) {
    struct client c = connect_to_node_with("https://other.example," LISTED);

    (void)state;
    check_origin_is_rejected(&c, ORIGIN(UNLISTED));
    check_origin_is_rejected(&c, ORIGIN(LISTED "0"));
    check_origin_is_rejected(&c, ORIGIN("http://other.example"));
    check_origin_is_rejected(&c, ORIGIN("*"));
    expect_status(&c, "PUT", "/key", ORIGIN(LISTED), "1", 201);
    expect_status(&c, "PUT", "/key", ORIGIN("https://other.example"), "1", 204);
    check_header(&c, "Access-Control-Allow-Origin", "https://other.example");
    client_free(&c);
}

static void test_asterisk_allows_every_origin(void **state) {
    struct client c = connect_to_node_with("*");

    (void)state;
    expect_status(&c, "PUT", "/key", ORIGIN(UNLISTED), "1", 201);
    check_header(&c, "Access-Control-Allow-Origin", UNLISTED);
    client_free(&c);
}

static void test_preflight_allows_the_whole_api(void **state) {
    struct client c = connect_to_node_with(LISTED);

    (void)state;
    expect_status(&c, "OPTIONS", "/key", ORIGIN(LISTED) PREFLIGHT, NULL, 204);
    check_header(&c, "Access-Control-Allow-Origin", LISTED);
    check_header(&c, "Access-Control-Allow-Methods", "PUT, POST, DELETE");
    check_header(&c, "Access-Control-Allow-Headers", "If-Match");

    /* The asterisk in that header does not stand for Authorization. */
    check_header(&c, "Access-Control-Allow-Headers", "Authorization");
    client_free(&c);
}

static void test_every_response_has_cors_headers(void **state) {
    static const struct exchange exchanges[] = {
        {"/key", ORIGIN(LISTED), .status = 200},
        {"/key", ORIGIN(LISTED) "If-None-Match: *\r\n", .status = 304},
        {"/key", ORIGIN(LISTED) "Range: bytes=9-\r\n", .status = 416},
        {"/missing", ORIGIN(LISTED), .status = 404},
        {"/%", ORIGIN(LISTED), .status = 400},
        {"/?list", ORIGIN(LISTED), .status = 200},
        {"/_ready", ORIGIN(LISTED), .status = 200}};
    struct client c = connect_to_node_with(LISTED);

    (void)state;

    /* A cache must not give a page the response to a request without Origin. */
    expect_put(&c, "/key", "1", 201);
    expect_get(&c, "/key", 200);
    check_header(&c, "Vary", "Origin");
    check_no_cors(&c);

    for (size_t i = 0; i < ARRAY_LEN(exchanges); i++) {
        const struct exchange *e = &exchanges[i];

        expect_status(&c, "GET", e->request, e->headers, NULL, e->status);
        check_header(&c, "Vary", "Origin");
        check_header(&c, "Access-Control-Allow-Origin", LISTED);
        check_header(&c, "Access-Control-Expose-Headers",
                     "Content-Range, ETag, Retry-After, TTL");
    }
    client_free(&c);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_no_page_may_write_by_default),
        isolated_test(test_origin_must_match_exactly),
        isolated_test(test_asterisk_allows_every_origin),
        isolated_test(test_preflight_allows_the_whole_api),
        isolated_test(test_every_response_has_cors_headers),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
