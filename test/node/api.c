/*
 * api.c - What requests mean: keys, values, conditions, TTL, listings, and the
 * paths that belong to the server.
 *
 * Most tests are a table of requests, each with the response that it must get.
 */
#include "../support/harness.h"

#include <time.h>

/* In a table, TAG stands for the latest write's ETag, without its quotes. */
#define ETAG                "\"TAG\""
#define IF_MATCH(list)      "If-Match: " list "\r\n"
#define IF_NONE_MATCH(list) "If-None-Match: " list "\r\n"
#define IF_RANGE(tag)       "If-Range: " tag "\r\n"
#define RANGE(range)        "Range: bytes=" range "\r\n"
#define TYPE(type)          "Content-Type: " type "\r\n"
#define TTL(seconds)        "TTL: " seconds "\r\n"
#define COPY_SOURCE         "x-amz-copy-source: /bucket/other\r\n"
#define DATE                "Fri, 01 Jan 2100 00:00:00 GMT"
#define FORM                "application/x-www-form-urlencoded"

/* This stands for the status of an error that may have any status. */
constexpr int REFUSED = -1;

struct step {
    const char *line;
    const char *headers;
    int status;
    const char *value; /* A write sends this, and a read must receive it. */
    const char *part;  /* The response's headers or body must contain this. */
};

static const char *with_tag(const char *string, const char *tag) {
    const char *at = strstr(string, "TAG");

    if (at == nullptr)
        return string;
    return text("%.*s%s%s", (int)(at - string), string, tag, at + 3);
}

/* Make the requests to a new node. The last step has no `line`. */
static void steps_run(const struct step *steps) {
    struct node *node = node_run("");
    const char *tag = "";

    for (const struct step *step = steps; step->line != nullptr; step++) {
        bool is_write = step->line[0] == 'P';
        const char *headers = with_tag(step->headers, tag);
        const char *body = is_write ? step->value : nullptr;
        int status = step->status;

        if (status == REFUSED) {
            status = http(node, step->line, headers, body).status;
            EXPECT(status >= 400 && status != 404, "%.99s got %d", step->line,
                   status);
        }
        struct response response =
            http_expect(node, step->line, headers, body, status);
        if (is_write && status == 200)
            tag = strtok(response_header(response, "ETag"), "\"");
        EXPECT(tag != nullptr, "%s got no ETag", step->line);
        if (!is_write && step->value != nullptr)
            assert_string_equal(response.body, step->value);
        const char *whole = text("%s%s", response.head, response.body);
        if (step->part != nullptr)
            EXPECT(strstr(whole, with_tag(step->part, tag)), "%s got:\n%s",
                   step->line, whole);
    }
}

#define STEPS(...) steps_run((const struct step[]){__VA_ARGS__, {}})

/* The tables leave out the fields that do not matter. */
#pragma GCC diagnostic ignored "-Wmissing-field-initializers"

/* ---- Keys and values */

/* clang-format off */
TEST_CASE(values_are_created_replaced_and_deleted) {
    STEPS({"GET /key", "", 404, ""},
          {"HEAD /key", "", 404},
          {"DELETE /key", "", 200},
          {"PUT /key", "", 200, "one"},
          {"GET /key", "", 200, "one", "ETag: " ETAG "\r\n"},
          {"HEAD /key", "", 200, "", "Content-Length: 3\r\n"},
          {"GET /key", text("X: %s\r\n", repeated('x', 16000)), 200, "one"},
          {"PATCH /key", "", REFUSED, "two"},
          {"delete /key", "", REFUSED},
          {"GET /key", "", 200, "one"},
          {"PUT /key", "", 200, ""},
          {"GET /key", "", 200, "", "ETag: " ETAG "\r\n"},
          {"DELETE /key", "", 200},
          {"GET /key", "", 404, ""},
          {"POST /key", "", 200, "two"},
          {"GET /key", "", 200, "two"});
}

TEST_CASE(keys_are_percent_decoded_once) {
    STEPS({"PUT /a%2f%4A%4b%3F", "", 200, "1"},
          {"GET /a/JK%3f", "", 200, "1"},
          {"GET /a/JK?", "", 404},
          {"PUT /b%2541", "", 200, "2"},
          {"GET /bA", "", 404},
          {"GET /b%41", "", 404},
          {"PUT /c+d", "", 200, "3"},
          {"GET /c%20d", "", 404},
          {"GET /c%2Bd", "", 200, "3"},
          {"PUT /e%00%0d%0A\xff|{", "", 200, "4"},
          {"GET /e%00%0D%0a%FF%7C%7B", "", 200, "4"},
          {"GET /e", "", 404},
          {"PUT /f//g/", "", 200, "5"},
          {"GET /f//g", "", 404},
          {"GET /f/g/", "", 404},
          {"PUT /h?123", "", 200, "6"},
          {"GET /h?list&prefix=a&%", "", 200, "6"},
          {"GET /i%", "", 400},
          {"GET /i%4g", "", 400},
          {"PUT /i%+4", "", 400, "7"});
}

TEST_CASE(keys_have_up_to_1024_bytes) {
    const char *start = repeated('k', 1023);

    STEPS({text("PUT /%sk", start), "", 200, "1"},
          {text("GET /%s%%6b", start), "", 200, "1"},
          {text("GET /%sj", start), "", 404},
          {text("PUT /%.1021s%%0A", start), "", 200, "2"},
          {text("PUT /%skk", start), "", REFUSED, "3"},
          {text("GET /?list&after=%skk", start), "", 400},
          {text("GET /?list&prefix=%skk", start), "", 400},
          {text("PUT /%s%s", start, start), "", REFUSED, "4"});
}

TEST_CASE(only_the_paths_of_the_server_are_reserved) {
    const char *removal = "DELETE /_nodes/delete/{name}";

    STEPS({"PUT /", "", 403, "1", "key is missing"},
          {"DELETE /", "", 403, nullptr, "key is missing"},
          {"POST /_health", "", 403, "1", "reserved"},
          {"DELETE /%5Fhealth", "", 403},
          {"PUT /_re%61dy", "", 403, "1"},
          {"PUT /_metrics?1", "", 403, "1"},
          {"PUT /_cluster_status", "", 403, "1"},
          {"PUT /_nodes_discovery", "", 403, "1"},
          {"PUT /_nodes_discovery_plain", "", 403, "1"},
          {"DELETE /_nodes/a", "", 403, nullptr, removal},
          {"PUT /_nodes/delete/a", "", 403, "1", removal},
          {"POST /_nodes/delete/a", "", 403, nullptr, removal},
          {"GET /?list", "", 200, ""},
          {"GET /_next/app.js", "", 404, ""},
          {"PUT /_", "", 200, "1"},
          {"PUT /_nodes", "", 200, "1"},
          {"PUT /_ready/", "", 200, "1"},
          {"PUT /_READY", "", 200, "1"},
          {"PUT /_ready%00", "", 200, "2"},
          {"GET /_ready%00", "", 200, "2"});
}

TEST_CASE(content_type_is_stored) {
    const char *html = TYPE("text/html; charset=utf-8");
    const char *none = TYPE("application/octet-stream");

    STEPS({"PUT /key", html, 200, "1"},
          {"GET /key", "", 200, "1", html},
          {"HEAD /key", "", 200, "", html},
          {"PUT /key", "", 200, "2"},
          {"GET /key", "", 200, "2", none},
          {"PUT /key", TYPE(""), 200, "3"},
          {"GET /key", "", 200, "3"},
          {"PUT /key", TYPE(FORM), 200, "4"},
          {"PUT /key", text(TYPE("x/%s"), repeated('y', 9000)), REFUSED, "5"},
          {"GET /key", "", 200, "4", none});
}

/* Each of these writes would store something else than its client means, or
 * could come from a web page that the user happens to visit. */
TEST_CASE(queries_forms_encodings_conditions_and_web_pages_cannot_write) {
    const char *gzip = "Content-Encoding: gzip\r\n";
    const char *origin = "Origin: https://example.com\r\n";

    STEPS({"PUT /key", "", 200, "1"},
          {"PUT /key", TYPE("Multipart/Form-Data; boundary=b"), 415, "2"},
          {"PUT /key?ttl=2", "", 400, "2", "header TTL"},
          {"POST /key?cas=0", "", 400, "2"},
          {"DELETE /key?recurse", "", 400},
          {"DELETE /_nodes/delete/a?dry-run", "", 400},
          {"PUT //_import", "", 400, "2", " /_import,"},
          {"POST /_import/", "", 400, "2"},
          {"PUT /_import/backup", "", 400, "2"},
          {"PUT //_import/backup", "", 400, "2"},
          {"DELETE //_nodes/delete/d", "", 400, nullptr, "one slash"},
          {"PUT ///_nodes/d", "", 400, "2"},
          {"GET /?list", "", 200, "key\n"},
          {"POST /key", gzip, 415, "2"},
          {"PUT /key", "Content-Range: bytes 1-1/2\r\n", 400, "2"},
          {"PUT /key", IF_MATCH(ETAG), 501, "2"},
          {"POST /key", "if-none-match: *\r\n", 501, "2"},
          {"DELETE /key", IF_MATCH("*"), 501},
          {"DELETE /key", IF_NONE_MATCH(""), 501},
          {"POST /key", "origin: null\r\n", 403, "2"},
          {"DELETE /key", origin, 403},
          {"DELETE /_nodes/delete/a", origin, 403},
          {"GET /key", origin, 200, "1"},
          {"GET /key", gzip, 200, "1"});
}

/* The clients that send these writes do not mean to empty the value. */
TEST_CASE(write_without_a_body_empties_no_value_by_accident) {
    STEPS({"PUT /key", "", 200, "1"},
          {"PUT /key", TTL("60"), 411, nullptr, "replaces"},
          {"POST /key", "", 411, nullptr, "empty"},
          {"POST /key", TYPE(FORM), 411},
          {"POST /key", "", 400, "", "empty"},
          {"POST /key", TYPE("application/json"), 400, ""},
          {"POST /key", TYPE(FORM "; charset=utf-8"), 400, ""},
          {"PUT /key", COPY_SOURCE, 501, ""},
          {"PUT /key", COPY_SOURCE, 501},
          {"POST /key", "X-Amz-Copy-Source: other\r\n", 501, "2"},
          {"DELETE /key", COPY_SOURCE, 501},
          {"GET /key", COPY_SOURCE, 200, "1", "ETag: " ETAG "\r\n"},
          {"POST /key", TYPE(FORM), 200, ""},
          {"GET /key", "", 200, ""});
}

/* Without this header, a web page could run a value as a script. */
TEST_CASE(browsers_are_told_not_to_guess_a_type) {
    const char *nosniff = "\r\nX-Content-Type-Options: nosniff\r\n";

    STEPS({"PUT /key", "", 200, "secret=1", nosniff},
          {"GET /key", "", 200, "secret=1", nosniff},
          {"HEAD /key", "", 200, "", nosniff},
          {"GET /key", RANGE("0-5"), 206, "secret", nosniff},
          {"GET /key", IF_NONE_MATCH(ETAG), 304, "", nosniff},
          {"GET /absent", "", 404, "", nosniff},
          {"GET /%", "", 400, nullptr, nosniff},
          {"GET /?list", "", 200, "key\n", nosniff},
          {"GET /_export", "", 200, nullptr, nosniff},
          {"GET /_cluster_status", "", 200, nullptr, nosniff});
}

/* The key "ring" is a user's, and only the exact query leads to the page. */
TEST_CASE(ring_page_is_built_in_and_takes_no_key) {
    const char *page = file_read(text("%s/.ops/ring.html", checkout), nullptr);
    const char *length = text("Content-Length: %zu\r\n", strlen(page));

    STEPS({"GET /?ring", "", 200, page, TYPE("text/html; charset=utf-8")},
          {"GET /?ring", "", 200, page, "Security-Policy: default-src 'none';"},
          {"HEAD /?ring", "", 200, "", length},
          {"GET /?list", "", 200, ""},
          {"PUT /ring", "", 200, "mine"},
          {"PUT /?ring", "", REFUSED, "other"},
          {"POST /?ring", "", REFUSED, "other"},
          {"DELETE /?ring", "", REFUSED},
          {"GET /?ring&x", "", 400},
          {"GET /?list&ring", "", 400},
          {"GET /ring?ring", "", 200, "mine"},
          {"GET /?ring", "", 200, page},
          {"GET /?list", "", 200, "ring\n"},
          {"GET /", "", 200, nullptr, "/?ring"});
}

TEST_CASE(read_gets_304_if_the_client_has_the_value) {
    const char *long_tag = repeated('0', 2000);

    STEPS({"GET /key", IF_NONE_MATCH("*"), 404},
          {"PUT /key", "", 200, "1"},
          {"GET /key", IF_NONE_MATCH(ETAG), 304, "", "ETag: " ETAG "\r\n"},
          {"GET /key", IF_NONE_MATCH("*"), 304},
          {"HEAD /key", IF_NONE_MATCH("\"x\" , W/" ETAG), 304},
          {"GET /key", IF_NONE_MATCH(ETAG) IF_NONE_MATCH("\"x\""), 304},
          {"GET /key", text(IF_NONE_MATCH("\"%s\"," ETAG), long_tag), 304},
          {"GET /key", IF_NONE_MATCH("\"x\""), 200, "1"},
          {"GET /key", IF_NONE_MATCH("\"0TAG\", \"*\""), 200, "1"},
          {"GET /key", IF_NONE_MATCH("\"TAG0\""), 200, "1"},
          {"GET /key", IF_MATCH("\"x\""), 412},
          {"DELETE /key", "", 200},
          {"GET /key", IF_NONE_MATCH(ETAG), 404});
}

TEST_CASE(one_range_is_served_and_any_other_is_ignored) {
    STEPS({"GET /key", RANGE("0-"), 404},
          {"PUT /key", TYPE("a/b"), 200, "abcd"},
          {"GET /key", RANGE("1-2"), 206, "bc", "Range: bytes 1-2/4\r\n"},
          {"GET /key", RANGE("3-"), 206, "d", "ETag: " ETAG},
          {"GET /key", RANGE("-3"), 206, "bcd", TYPE("a/b")},
          {"GET /key", RANGE("-5"), 206, "abcd", "bytes 0-3/4"},
          {"GET /key", RANGE("2-99999999999999999999"), 206, "cd"},
          {"GET /key", RANGE("4-"), 416, nullptr, "Range: bytes */4\r\n"},
          {"GET /key", RANGE("-0"), 416},
          {"GET /key", RANGE("2-1"), 200, "abcd", "Accept-Ranges: bytes\r\n"},
          {"GET /key", RANGE("-"), 200, "abcd"},
          {"GET /key", RANGE("0-0,2-2"), 200, "abcd"},
          {"GET /key", RANGE("0-0") RANGE("2-2"), 200, "abcd"},
          {"GET /key", RANGE("1-") "If-Range: " ETAG "\r\n", 206, "bcd"},
          {"GET /key", RANGE("1-") IF_MATCH(ETAG), 206, "bcd"},
          {"GET /key", RANGE("1-") "If-Unmodified-Since: x\r\n", 200, "abcd"},
          {"GET /key", RANGE("1-") "If-Modified-Since: x\r\n", 206, "bcd"},
          {"GET /key", RANGE("9-") IF_NONE_MATCH(ETAG), 304},
          {"HEAD /key", RANGE("1-"), 200, "", "Content-Length: 4\r\n"},
          {"PUT /key", "", 200, text("a%s", repeated('b', MIB))},
          {"GET /key", RANGE("1-") IF_NONE_MATCH("x"), 206, repeated('b', MIB)},
          {"PUT /key", "", 200, ""},
          {"GET /key", RANGE("-5"), 200, ""},
          {"GET /key", RANGE("-0"), 416},
          {"GET /key", RANGE("0-"), 416});
}

/* A large value is judged by its first line alone, so this table runs twice.
 * The value ends with "yz". */
static void conditions_run(const char *value) {
    STEPS({"GET /key", IF_MATCH("*"), 404},
          {"GET /key", IF_MATCH("\"x\""), 404},
          {"PUT /key", TTL("3600"), 200, value},
          {"GET /key", IF_MATCH(ETAG), 200, value},
          {"GET /key", IF_MATCH("*"), 200, value},
          {"GET /key", IF_MATCH("\"x\" , " ETAG ",W/\"y\""), 200, value},
          {"GET /key", IF_MATCH("\"x\"") IF_MATCH(ETAG), 200, value},
          {"HEAD /key", IF_MATCH(ETAG), 200},
          {"HEAD /key", IF_MATCH("\"x\""), 412},
          {"GET /key", IF_MATCH("W/" ETAG), 412, nullptr, "ETag"},
          {"GET /key", IF_MATCH("\"x\", W/" ETAG), 412},
          {"GET /key", IF_MATCH("TAG"), 412},
          {"GET /key", IF_MATCH("\"*\""), 412},
          {"GET /key", IF_MATCH(""), 412},

          /* If-Match comes first, then If-None-Match, and then the range. */
          {"GET /key", IF_MATCH("\"x\"") IF_NONE_MATCH(ETAG), 412},
          {"GET /key", IF_MATCH("\"x\"") RANGE("99999999-"), 412},
          {"GET /key", IF_MATCH("*") IF_NONE_MATCH(ETAG), 304},
          {"GET /key", IF_MATCH(ETAG) RANGE("-2"), 206, "yz"},
          {"GET /key", IF_NONE_MATCH(ETAG), 304, "", "\r\nTTL: 3"},
          {"HEAD /key", IF_NONE_MATCH("*"), 304, "", "\r\nTTL: 3"},

          /* If-Range takes one strong tag. Anything else gets the value. */
          {"GET /key", RANGE("-2") IF_RANGE(ETAG), 206, "yz", "ETag: " ETAG},
          {"GET /key", IF_RANGE(ETAG) RANGE("-2"), 206, "yz"},
          {"GET /key", IF_RANGE(ETAG), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE("\"x\""), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE("W/" ETAG), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE("\"x\", " ETAG), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE(ETAG) IF_RANGE("x"), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE("*"), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE(DATE), 200, value},
          {"GET /key", RANGE("-2") IF_RANGE(""), 200, value},
          {"GET /key", RANGE("99999999-") IF_RANGE(ETAG), 416},
          {"GET /key", RANGE("99999999-") IF_RANGE("\"x\""), 200, value},
          {"DELETE /key", "", 200},
          {"GET /key", IF_MATCH(ETAG), 404},
          {"GET /key", RANGE("-2") IF_RANGE(ETAG), 404});
}

TEST_CASE(read_of_a_small_value_follows_if_match_and_if_range) {
    conditions_run("xyz");
}

TEST_CASE(read_of_a_large_value_follows_if_match_and_if_range) {
    conditions_run(text("%syz", repeated('x', MIB)));
}

TEST_CASE(ttl_is_a_number_of_seconds) {
    STEPS({"PUT /key", TTL("0"), 400, "1"},
          {"PUT /key", TTL("-1"), 400, "1"},
          {"PUT /key", TTL("1.5"), 400, "1"},
          {"POST /key", TTL("10s"), 400, "1"},
          {"PUT /key", TTL(""), 400, "1"},
          {"PUT /key", TTL("315360001"), 400, "1"},
          {"PUT /key", TTL("18446744073709551617"), 400, "1"},
          {"GET /key", "", 404},
          {"PUT /key", TTL("315360000"), 200, "2"},
          {"GET /key", "", 200, "2"});
}

TEST_CASE(listing_decodes_and_checks_its_parameters_and_encodes_its_keys) {
    STEPS({"PUT /my%20photos/1", "", 200, "1"},
          {"PUT /not/my%20photos/2", "", 200, "1"},
          {"PUT /my+photos/3", "", 200, "1"},
          {"PUT /my%20photos/4", "", 200, "1"},
          {"DELETE /my%20photos/4", "", 200},
          {"GET /?list&prefix=my+photos%2F", "", 200, "my%20photos/1\n"},
          {"GET /?prefix=my%20photos/1&list=", "", 200, "my%20photos/1\n"},
          {"GET /?list&prefix=my%2B", "", 200, nullptr, "photos/3\n"},
          {"GET /?list&prefix=my%25", "", 200, ""},
          {"GET /?list&prefix=photos", "", 200, ""},
          {"GET /?list&prefix=_health", "", 200, ""},
          {"GET /?list&prefix=%z", "", 400},
          {"GET /?list&prefx=my", "", 400},
          {"GET /?list&after=my+z&limit=1", "", 200, "my%2Bphotos/3\n"},
          {"GET /?list&after=%", "", 400},
          {"GET /?list&after=a&after=b", "", 400},
          {"GET /?list&limit=0", "", 400, nullptr, "at least 1"},
          {"GET /?list&limit=-1", "", 400},
          {"GET /?list&limit=1x", "", 400},
          {"GET /?list&limit=", "", 400},
          {"GET /?list&limit=1&limit=1", "", 400},
          {"GET /?list&sizes&sizes", "", 400},
          {"GET /?list&list", "", 400},

          /* These lines are the keys themselves, and so are in their order. */
          {"PUT /user:1:name", "", 200, "1"},
          {"PUT /user:10:a@b=c,d", "", 200, "2"},
          {"GET /?list&prefix=u", "", 200, "user:10:a@b=c,d\nuser:1:name\n"},
          {"GET /?list&after=user:10:a@b=c,d", "", 200, "user:1:name\n"},

          /* A line is encoded already, and goes into `after` as it is. */
          {"PUT /a%20b", "", 200, "1"},
          {"PUT /a%20c", "", 200, "2"},
          {"GET /?list&after=a%20b&limit=1", "", 200, "a%20c\n"},

          /* In a URL, these two keys would stand for directories. */
          {"PUT /%2E", "", 200, "1"},
          {"GET /?list&prefix=.", "", 200, "%2E\n"},
          {"PUT /%2E%2E", "", 200, "2"},
          {"GET /?list&prefix=..", "", 200, "%2E%2E\n"});
}

TEST_CASE(listing_shows_the_size_of_each_value_on_request) {
    STEPS({"PUT /a%20b", TYPE("a/b") TTL("3600"), 200, repeated('v', 70000)},
          {"PUT /empty", "", 200, ""},
          {"GET /?list&prefix=a&sizes", "", 200, "70000 a%20b\n"},
          {"GET /?sizes=&prefix=e&list", "", 200, "0 empty\n"},
          {"PUT /a%20b", "", 200, "abc"},
          {"DELETE /empty", "", 200},
          {"GET /?list&sizes", "", 200, "3 a%20b\n"},
          {"GET /?sizes", "", 400});
}

TEST_CASE(standalone_node_describes_itself_and_cannot_be_removed) {
    STEPS({"GET /", "", 200, nullptr, "?list"},
          {"GET /_health", "", 200},
          {"GET /_nodes/any/key", "", 200, nullptr, "\"standalone\""},
          {"GET /_cluster_status", "", 200, nullptr, "\"Ready\""},
          {"DELETE /_nodes/delete/standalone", "", 409},
          {"DELETE /_nodes/delete/b", "", 404, nullptr, "node"},
          {"GET /_ready", "", 200});
}
/* clang-format on */

TEST_CASE(curl_stores_an_empty_value_only_if_it_is_given_one) {
    const char *const cases[][3] = {{"-X PUT -H 'TTL: 60'", "411", "old"},
                                    {"-X POST", "411", "old"},
                                    {"-d ''", "200", ""},
                                    {"-T empty", "200", ""},
                                    {"-T - <empty", "200", ""}};
    struct node *node = node_run("");

    file_write("empty", "", 0);
    for (size_t i = 0; i < COUNT(cases); i++) {
        put(node, "/key", "old");
        char *status =
            output("curl -so curl.log -w '%%{http_code}' %s 127.0.0.1:%d/key",
                   cases[i][0], node->port);
        assert_string_equal(status, cases[i][1]);
        expect_read(node, "/key", cases[i][2]);
    }
}

/* Expect a response to have one policy, which runs a page in an origin of its
 * own, and no header of CORS, which would let that origin read our keys. */
static void expect_sandbox(const struct node *node, const char *line,
                           const char *headers, int status) {
    const char *from_page = text("Origin: null\r\n%s", headers);
    struct response response =
        http_expect(node, line, from_page, nullptr, status);
    const char *policy = response_header(response, "Content-Security-Policy");
    const char *start = "sandbox allow-scripts";

    EXPECT(strncmp(policy, start, strlen(start)) == 0 &&
               occurrences(response.head, "Content-Security-Policy") == 1 &&
               strcasestr(policy, "allow-same-origin") == nullptr &&
               strcasestr(response.head, "Access-Control-") == nullptr,
           "%s got:\n%s", line, response.head);
    response_free(response);
}

/* test/ops/pages.sh shows what a browser makes of this policy. */
TEST_CASE(every_value_but_video_and_audio_is_in_a_sandbox) {
    const char *types[] = {"",
                           TYPE("text/html"),
                           TYPE("image/svg+xml"),
                           TYPE("application/pdf"),
                           TYPE("text/html, video/mp4"),
                           TYPE("videos/mp4")};
    const char *values[] = {"small", repeated('x', MIB)};
    struct node *node = node_run("");

    for (size_t i = 0; i < COUNT(types); i++) {
        for (size_t j = 0; j < COUNT(values); j++) {
            http_expect(node, "PUT /key", types[i], values[j], 200);
            expect_sandbox(node, "GET /key", "", 200);
            expect_sandbox(node, "HEAD /key", "", 200);
            expect_sandbox(node, "GET /key", RANGE("1-"), 206);
            expect_sandbox(node, "GET /key", IF_NONE_MATCH("*"), 304);
            expect_sandbox(node, "HEAD /key", IF_NONE_MATCH("*"), 304);
        }
    }
}

TEST_CASE(video_and_audio_have_a_policy_that_runs_no_script) {
    const char *types[] = {TYPE("video/mp4"), TYPE("Audio/Ogg; codecs=opus"),
                           TYPE("video/mp4, text/html")};
    const struct {
        const char *headers;
        int status;
    } reads[] = {{"", 200}, {RANGE("1-"), 206}, {IF_NONE_MATCH("*"), 304}};
    struct node *node = node_run("");

    for (size_t i = 0; i < COUNT(types); i++) {
        http_expect(node, "PUT /key", types[i], repeated('x', MIB), 200);
        for (size_t j = 0; j < COUNT(reads); j++) {
            struct response response = http_expect(
                node, "GET /key", reads[j].headers, nullptr, reads[j].status);

            assert_string_equal(
                response_header(response, "Content-Security-Policy"),
                "default-src 'none'; media-src 'self'; "
                "style-src 'unsafe-inline'; "
                "form-action 'none'; base-uri 'none'");
        }
    }
}

TEST_CASE(etag_never_repeats_across_deletes_and_crashes) {
    struct node *node = node_run("-sync second");
    const char *seen = "";

    for (int i = 1; i < 100; i++) {
        const char *etag = response_header(
            http_expect(node, "PUT /key", "", "same", 200), "ETag");

        EXPECT(strstr(seen, etag) == nullptr, "the ETag %s has come back",
               etag);
        seen = text("%s %s", seen, etag);
        if (i % 7 == 0)
            put(node, "/key", nullptr);
        if (i % 35 == 0)
            node_restart(node);
    }
}

/* Expect a response's Date to be the time of day, plus so many seconds. */
static void expect_date(const struct node *node, const char *line,
                        time_t ahead_seconds) {
    const char *format = "%a, %d %b %Y %H:%M:%S GMT";
    char *date = response_header(http(node, line, "", nullptr), "Date");
    struct tm parsed = {};
    char printed[64];

    EXPECT(strptime(date, format, &parsed) != nullptr, "%s got the date \"%s\"",
           line, date);
    time_t seconds = timegm(&parsed);
    strftime(printed, sizeof printed, format, &parsed);
    assert_string_equal(date, printed);

    /* time() may be a moment behind the clock that the node reads. */
    assert_in_range(seconds - ahead_seconds, time(nullptr) - PATIENCE_MS / 1000,
                    time(nullptr) + 1);
}

TEST_CASE(every_response_has_the_date_in_gmt) {
    const char *const lines[] = {"GET /key",    "HEAD /key",    "GET /absent",
                                 "DELETE /old", "GET /%",       "GET /?list",
                                 "PATCH /key",  "GET /_export", "GET /_health"};
    struct node *node = node_new("a");

    node->prefix = "env TZ=EAST-9";
    node_start(node);
    put(node, "/key", repeated('v', MIB));
    for (size_t i = 0; i < COUNT(lines); i++)
        expect_date(node, lines[i], 0);
    node_fault(node, "wrong-clock", true);
    expect_date(node, "GET /key", 120);
}

/* ---- Expiry */

TEST_CASE(latest_write_decides_when_a_key_expires) {
    struct node *node = node_run("-sync second");

    http_expect(node, "PUT /shortened", TTL("3600"), "1", 200);
    http_expect(node, "PUT /permanent", TTL("1"), "1", 200);
    put(node, "/permanent", "2");
    http_expect(node, "PUT /renewed", TTL("1"), "1", 200);
    http_expect(node, "PUT /renewed", TTL("3600"), "2", 200);
    int64_t sent_at = now_ms();
    http_expect(node, "PUT /shortened", TTL("1"), "2", 200);
    int64_t gone_by = now_ms() + 2000;

    /* A busy machine may delay a request, which does not matter to these. */
    for (int status = 200; status != 404; sleep_ms(5)) {
        bool must_be_gone = now_ms() > gone_by;

        struct response response = http(node, "GET /shortened", "", nullptr);
        status = response.status;
        EXPECT(status == 404 || !must_be_gone, "the key is still there");
        if (status == 200)
            assert_string_equal(response_header(response, "TTL"), "1");
    }
    EXPECT(now_ms() >= sent_at + 1000, "the key has expired early");
    expect_read(node, "/?list&prefix=s", "");
    expect_read(node, "/permanent", "2");
    expect_read(node, "/renewed", "2");
}

TEST_CASE(read_tells_how_many_seconds_a_key_has_left) {
    const char *const lines[] = {"GET /key", "HEAD /key"};
    struct node *node = node_run("");
    int64_t sent_at = now_ms();

    http_expect(node, "PUT /key", TTL("1000"), "1", 200);
    pass_time(20);
    for (size_t i = 0; i < COUNT(lines); i++) {
        struct response response =
            http_expect(node, lines[i], "", nullptr, 200);
        int64_t real_seconds = (now_ms() - sent_at) / 1000 + 1;

        assert_in_range(atoi(response_header(response, "TTL")),
                        980 - real_seconds, 980);
    }
    put(node, "/key", "2");
    assert_null(strstr(http(node, "GET /key", "", nullptr).head, "TTL"));
}

TEST_CASE(keys_expire_while_the_node_is_down) {
    struct node *node = node_run("");

    put(node, "/sooner", "1");
    http_expect(node, "PUT /sooner", TTL("60"), "2", 200);
    http_expect(node, "PUT /later", TTL("7200"), "3", 200);
    node_kill(node);
    node_fault(node, "wrong-clock", true);
    node_start(node);
    expect_read(node, "/sooner", nullptr);
    expect_read(node, "/?list", "later\n");
}

/* ---- Listings of odd keys, listings with sizes, and long listings */

/* curl removes dot segments from a URL, and expands brackets and braces. */
TEST_CASE(curl_can_read_each_listed_key) {
    const char *const keys[] = {
        "plain",      "a%20b",     "%00",      "%FF%FE",  "100%25", "%3Fa=b",
        "%23x",       "a+b",       "~-._",     "a//b",    "end/",   "%2Fetc",
        "%0A%0D",     "%22%27%5C", "[1-2]{a}", "_next/a", "_",      "...",
        "a%2F..%2Fb", "a%2F.%2Fb", "..%2Fb",   "a%2F..",  "a%2F.",  "%252E"};
    struct node *node = node_run("");

    for (size_t i = 0; i < COUNT(keys); i++)
        http_expect(node, text("PUT /%s", keys[i]), "", text("(%zu)", i), 200);
    shell("url=http://127.0.0.1:%d/; curl -sS $url?list | tee listing.log |"
          " sed \"s,^,$url,\" | xargs -d '\\n' curl -sS >curl.log 2>&1",
          node->port);
    for (size_t i = 0; i < COUNT(keys); i++)
        EXPECT(occurrences(file_read("curl.log", nullptr), text("(%zu)", i)) ==
                   1,
               "curl did not read %s exactly once", keys[i]);
}

/* A node that read a value would exit. */
TEST_CASE(sizes_outlast_a_restart_and_cost_no_read) {
    struct node *node = node_run("");

    put(node, "/key", "value");
    node_restart(node);
    node_fault(node, "failing-read", true);
    expect_read(node, "/?list&sizes", "5 key\n");
}

/* So many keys of 1 KB are more than the buffers of a socket hold. */
constexpr int LONG_KEYS = 8000;

static void long_keys_write(const struct node *node, int count) {
    http_expect_many(node, text("PUT /%s", repeated('s', 1000)), "", count,
                     200);
}

/* Request a listing, and leave it unread once it has begun. */
static FILE *listing_start(const struct node *node, const char *version) {
    FILE *connection = http_connect(node);

    http_print(connection, text("GET /?list HTTP/%s\r\n\r\n", version));
    assert_true(http_has_input(connection, PATIENCE_MS));
    return connection;
}

/* Expect a whole listing in strict order, with all the long keys. */
static void expect_listing(FILE *connection) {
    struct response listing = http_receive(connection, false);

    assert_int_equal(listing.status, 200);
    file_write("listing", listing.body, listing.len);
    MUST("[ $(grep -c s listing) = %d ]", LONG_KEYS);
    MUST("LC_ALL=C sort --check --unique listing");
}

TEST_CASE(listing_has_each_key_once_despite_writes) {
    struct node *node = node_run_without_timeouts("-sync second");

    long_keys_write(node, LONG_KEYS);
    http_expect_many(node, "PUT /deleted", "", 1000, 200);
    FILE *first = listing_start(node, "1.1");
    FILE *second = http_start(node, "GET /?list", "", nullptr);

    /* The new keys are enough to make the tables of the index grow. */
    long_keys_write(node, 1000);
    http_expect_many(node, "PUT /new", "", 9000, 200);
    http_expect_many(node, "DELETE /deleted", "", 1000, 200);
    expect_listing(first);
    expect_listing(second);
}

/* HTTP/1.0 has no chunks, so only a reset can show that the rest is missing. */
TEST_CASE(listing_that_breaks_off_looks_broken) {
    const char *const versions[] = {"1.1", "1.0"};
    struct node *node = node_run("-sync second");

    long_keys_write(node, LONG_KEYS);
    for (size_t i = 0; i < COUNT(versions); i++) {
        /* A listing whose client leaves must not hold up the next one. */
        fclose(listing_start(node, versions[i]));
        expect_listing(listing_start(node, versions[i]));

        FILE *connection = listing_start(node, versions[i]);
        node_restart(node);
        assert_int_equal(http_receive(connection, false).status, 0);
    }
}

/* ---- Metrics */

TEST_CASE(metrics_describe_requests_for_keys_and_the_logs) {
    /* Each of these is a name and a pattern for the rest of a sample. */
    const char *const metrics[][2] = {
        {"responses_total", ".*\"2xx\". 3"},
        {"responses_total", ".*\"3xx\". 1"},
        {"responses_total", ".*\"4xx\". 2"},
        {"responses_total", ".*\"5xx\". 0"},
        {"reads_total", ".result=\"hit\". 2"},
        {"reads_total", ".result=\"miss\". 2"},
        {"request_seconds", "_bucket.le=\"0.0005\". [0-5]"},
        {"request_seconds", "_bucket.le=\"5\". 6"},
        {"request_seconds", "_bucket.le=\".Inf\". 6"},
        {"request_seconds", "_count 6"},
        {"request_seconds", "_sum [0-9.]*[1-9][0-9]*"},
        {"keys", " 2"},
        {"log_bytes", " 7[0-9]{5}"},
        {"live_bytes", " 700[0-9]{3}"},
        {"missing_bytes", " 0"},
        {"buffer_bytes", " 0"},
        {"clients", " [1-9][0-9]*"},
        {"unconfirmed_records", " 0"},
        {"unavailable_partitions", " 0"},
        {"unreachable_nodes", " 0"},
        {"disk_full", " 0"},
        {"disk_free_bytes", " [1-9][0-9]*"},
        {"corrupt_logs", " 0"},
        {"etcd_up", " [01]"},
        {"start_time_seconds", " [0-9.]+"},
        {"build_info", ".*\". 1"}};
    struct node *node = node_run("");

    put(node, "/key", repeated('v', 700000));
    http_expect(node, "HEAD /key", "", nullptr, 200);
    put(node, "/gone", nullptr);
    http_expect(node, "GET /key", IF_NONE_MATCH("*"), nullptr, 304);
    http_expect_many(node, "GET /absent", nullptr, 2, 404);
    http_expect(node, "PUT /_ready", "", "1", 403);
    MUST("curl -fsS 127.0.0.1:%d/_metrics >metrics.log", node->port);
    for (size_t i = 0; i < COUNT(metrics); i++)
        EXPECT(shell("grep -q '^# HELP estoraje_%s .' metrics.log &&"
                     " grep -Eqx 'estoraje_%s%s' metrics.log",
                     metrics[i][0], metrics[i][0], metrics[i][1]) == 0,
               "there is no %s%s with a HELP", metrics[i][0], metrics[i][1]);
    MUST("! grep -Evx '# HELP .*|# TYPE [a-z_]+ (counter|gauge|histogram)|"
         "estoraje_[a-z_]+([{][a-z]+=\".*\"[}])? [0-9.]+' metrics.log");
}

/* Each read of a key that exists is a hit, whether or not it gets the value. */
TEST_CASE(metrics_count_only_reads_of_keys_as_hits_and_misses) {
    struct node *node = node_run("");

    put(node, "/key", "value");
    put(node, "/gone", nullptr);
    http_expect(node, "GET /key", "", nullptr, 200);
    http_expect(node, "HEAD /key", "", nullptr, 200);
    http_expect(node, "GET /key", RANGE("1-"), nullptr, 206);
    http_expect(node, "GET /key", IF_NONE_MATCH("*"), nullptr, 304);
    http_expect(node, "GET /key", IF_MATCH("\"x\""), nullptr, 412);
    http_expect(node, "GET /key", RANGE("9-"), nullptr, 416);
    http_expect(node, "GET /gone", "", nullptr, 404);
    http_expect(node, "HEAD /absent", "", nullptr, 404);

    http_expect(node, "GET /key", "Bad Header\r\n", nullptr, 400);
    http_expect(node, "GET /?list", "", nullptr, 200);
    http_expect(node, "GET /_export", "", nullptr, 200);
    http_expect(node, "DELETE /_nodes/delete/b", "", nullptr, 404);
    assert_int_equal(node_metric(node, "reads_total{result=\"hit\"}"), 6);
    assert_int_equal(node_metric(node, "reads_total{result=\"miss\"}"), 2);
}

/* A 5xx raises an alert, which a client's mistake must not do. */
TEST_CASE(metrics_count_a_conditional_write_as_an_error_of_the_client) {
    struct node *node = node_run("");

    http_expect(node, "PUT /key", IF_MATCH("*"), "1", 501);
    assert_true(node_metric(node, "responses_total{code=\"5xx\"}") == 0);
    assert_true(node_metric(node, "responses_total{code=\"4xx\"}") == 1);
}
