/*
 * api.c - What requests mean: keys, values, preconditions, TTL, waiting,
 * listings, and the paths that belong to the server.
 *
 * Most tests are a table of requests, each with the response that it must get.
 */
#include "harness.h"

#include <sys/socket.h>

/* ETAG stands for the ETag of the latest write in the table. */
#define IF_MATCH(list)      "If-Match: " list "\r\n"
#define IF_NONE_MATCH(list) "If-None-Match: " list "\r\n"
#define TYPE(type)          "Content-Type: " type "\r\n"
#define TTL(seconds)        "TTL: " seconds "\r\n"

/* A waiter that has had no response for so long is taken to be waiting. */
#define QUIET_MS 200

struct step {
    const char *line;
    const char *headers;
    int status;
    const char *value; /* A write sends this, and a read must receive it. */
    const char *part;  /* The response's headers or body must contain this. */
};

static const char *with_etag(const char *string, const char *etag) {
    const char *at = strstr(string, "ETAG");

    if (at == NULL)
        return string;
    return text("%.*s%s%s", (int)(at - string), string, etag, at + 4);
}

/* Make the requests to a new node. The last step has no `line`. */
static void steps_run(const struct step *steps) {
    int port = node_run("")->port;
    const char *etag = "";

    for (const struct step *step = steps; step->line != NULL; step++) {
        bool is_write = step->line[0] == 'P';
        struct response response =
            http_expect(port, step->line, with_etag(step->headers, etag),
                        is_write ? step->value : NULL, step->status);

        if (is_write && step->status < 300)
            etag = response_header(response, "ETag");
        if (!is_write && step->value != NULL)
            EXPECT(strcmp(response.body, step->value) == 0, "%s got \"%s\"",
                   step->line, response.body);
        const char *whole = text("%s%s", response.head, response.body);
        if (step->part != NULL)
            EXPECT(strstr(whole, with_etag(step->part, etag)), "%s got:\n%s",
                   step->line, whole);
    }
}

#define STEPS(...) steps_run((const struct step[]){__VA_ARGS__, {0}})

/* The tables leave out the fields that do not matter. */
#pragma GCC diagnostic ignored "-Wmissing-field-initializers"

/* ---- Keys and values */

/* clang-format off */
TEST_CASE(values_are_created_replaced_and_deleted) {
    STEPS({"GET /key", "", 404, ""},
          {"HEAD /key", "", 404},
          {"DELETE /key", "", 404, ""},
          {"PUT /key", "", 201, "one", "ETag: \""},
          {"GET /key", "", 200, "one", "ETag: ETAG\r\n"},
          {"HEAD /key", "", 200, "", "Content-Length: 3\r\n"},
          {"GET /key", "Range: bytes=1-\r\n", 200, "one"},
          {"PUT /key", "Content-Range: bytes 1-1/3\r\n", 400, "x"},
          {"POST /key", "", 204, "", "ETag: \""},
          {"GET /key", "", 200, "", "ETag: ETAG\r\n"},
          {"DELETE /key", "", 204},
          {"DELETE /key", "", 404, ""},
          {"GET /key", "", 404, ""},
          {"POST /key", "", 201, "two"});
}

TEST_CASE(keys_are_percent_decoded_once) {
    STEPS({"PUT /a%2f%4A%4b%3F", "", 201, "1"},
          {"GET /a/JK%3f", "", 200, "1"},
          {"GET /a/JK?", "", 404},
          {"PUT /b%2541", "", 201, "2"},
          {"GET /bA", "", 404},
          {"GET /b%41", "", 404},
          {"PUT /c+d", "", 201, "3"},
          {"GET /c%20d", "", 404},
          {"GET /c%2Bd", "", 200, "3"},
          {"PUT /e%00%0d%0A\xff|{", "", 201, "4"},
          {"GET /e%00%0D%0a%FF%7C%7B", "", 200, "4"},
          {"GET /e", "", 404},
          {"PUT /f//g/", "", 201, "5"},
          {"GET /f//g", "", 404},
          {"GET /f/g/", "", 404},
          {"PUT /h?list&v=3&%", "", 201, "6"},
          {"GET /h?list&prefix=a&%", "", 200, "6"},
          {"DELETE /h?v=4", "", 204},
          {"GET /i%", "", 400},
          {"GET /i%4", "", 400},
          {"GET /i%4g", "", 400},
          {"PUT /i%+4", "", 400, "7"});
}

TEST_CASE(keys_have_up_to_1024_bytes_when_decoded) {
    const char *start = repeated('k', 1023);

    STEPS({text("PUT /%sk", start), "", 201, "1"},
          {text("GET /%s%%6b", start), "", 200, "1"},
          {text("GET /%sj", start), "", 404},
          {text("PUT /%skk", start), "", 414, "2"});
}

TEST_CASE(only_the_paths_of_the_server_are_reserved) {
    STEPS({"PUT /", "", 403, "1"},
          {"PUT /?list", "", 403, "1"},
          {"DELETE /", "", 403},
          {"POST /_health", "", 403, "1"},
          {"DELETE /%5Fhealth", "", 403},
          {"PUT /_re%61dy", "", 403, "1"},
          {"PUT /_metrics?a", "", 403, "1"},
          {"PUT /_cluster_status", "", 403, "1"},
          {"PUT /_nodes%2Fa", "", 403, "1"},
          {"DELETE /_nodes/a", "", 403},
          {"PUT /_nodes/delete/a", "", 403, "1"},
          {"GET /?list", "", 200, ""},
          {"GET /_next/app.js", "", 404, ""},
          {"PUT /_", "", 201, "1"},
          {"PUT /_nodes", "", 201, "1"},
          {"PUT /_ready/", "", 201, "1"},
          {"PUT /_READY", "", 201, "1"},
          {"PUT //_ready", "", 201, "1"},
          {"PUT /_ready%00", "", 201, "2"},
          {"GET /_ready%00", "", 200, "2"});
}

TEST_CASE(content_type_is_stored) {
    const char *no_type = TYPE("application/octet-stream");
    const char *longest = text(TYPE("x/%s"), repeated('y', 253));

    STEPS({"PUT /key", TYPE("text/html; charset=utf-8"), 201, "1"},
          {"GET /key", "", 200, "1", TYPE("text/html; charset=utf-8")},
          {"HEAD /key", "", 200, "", TYPE("text/html; charset=utf-8")},
          {"PUT /key", "", 204, "2"},
          {"GET /key", "", 200, "2", no_type},
          {"PUT /key", longest, 204, "3"},
          {"HEAD /key", "", 200, "", longest},
          {"PUT /key", TYPE("application/x-www-form-urlencoded"), 204, "4"},
          {"PUT /key", TYPE("Multipart/Form-Data; boundary=b"), 415, "5"},
          {"PUT /key", text(TYPE("x/%s"), repeated('y', 254)), 400, "6"},
          {"GET /key", "", 200, "4", no_type});
}

/* Readers would get the encoded bytes, and no header that says so. */
TEST_CASE(encoded_values_are_refused) {
    const char *gzip = "Content-Encoding: gzip\r\n";

    STEPS({"PUT /key", "", 201, "1"},
          {"PUT /key", gzip, 415, "2"},
          {"POST /key", "content-encoding: br\r\n", 415, "3"},
          {"GET /key", gzip, 200, "1"});
}

TEST_CASE(web_pages_may_read_but_not_write) {
    const char *origin = "Origin: https://example.com\r\n";

    STEPS({"PUT /key", "", 201, "1"},
          {"PUT /key", origin, 403, "2"},
          {"POST /key", "origin: null\r\n", 403, "2"},
          {"DELETE /key", origin, 403},
          {"DELETE /_nodes/delete/a", origin, 403},
          {"GET /key", origin, 200, "1"});
}

/* ---- Preconditions */

TEST_CASE(reads_check_their_preconditions) {
    STEPS({"GET /key", IF_NONE_MATCH("*"), 404},
          {"PUT /key", "", 201, "1"},
          {"GET /key", IF_NONE_MATCH("*"), 304, "", "ETag: ETAG\r\n"},
          {"GET /key", IF_NONE_MATCH("ETAG,"), 304},
          {"HEAD /key", IF_NONE_MATCH("\"x\" , W/ETAG"), 304},
          {"GET /key", IF_NONE_MATCH("\"x\""), 200, "1"},
          {"GET /key", IF_MATCH("*"), 200, "1"},
          {"GET /key", IF_MATCH("\"x\", ETAG"), 200, "1"},
          {"GET /key", IF_MATCH("ETAG") IF_MATCH("\"x\""), 200, "1"},
          {"GET /key", IF_MATCH("W/ETAG"), 200, "1"},
          {"GET /key", IF_MATCH("W/\"x\""), 412},
          {"GET /key", IF_MATCH("\"x\"") IF_NONE_MATCH("*"), 412});
}

TEST_CASE(writes_check_their_preconditions) {
    STEPS({"PUT /key", IF_MATCH("*"), 412, "1"},
          {"PUT /key", IF_NONE_MATCH("*"), 201, "2"},
          {"PUT /key", IF_NONE_MATCH("*"), 412, "3"},
          {"PUT /key", IF_NONE_MATCH("ETAG"), 412, "4"},
          {"PUT /key", IF_MATCH("\"x\""), 412, "5"},
          {"PUT /key", IF_MATCH("unquoted"), 412, "6"},
          {"DELETE /key", IF_MATCH("\"x\""), 412},
          {"DELETE /key", IF_NONE_MATCH("*"), 412},
          {"GET /key", "", 200, "2", "ETag: ETAG\r\n"},
          {"PUT /key", IF_MATCH("*"), 204, "7"},
          {"PUT /key", IF_NONE_MATCH("\"x\""), 204, "8"},
          {"PUT /key", IF_MATCH("ETAG"), 204, "9"},
          {"PUT /key", IF_NONE_MATCH("W/ETAG"), 412, "9"},
          {"PUT /key", IF_MATCH("W/ETAG"), 204, "9"},
          {"DELETE /key", IF_MATCH("ETAG"), 204},
          {"DELETE /key", IF_MATCH("ETAG"), 412},
          {"PUT /key", IF_MATCH("ETAG"), 412, "10"},
          {"GET /key", "", 404});
}

TEST_CASE(ttl_is_checked_and_reported) {
    STEPS({"PUT /key", TTL("0"), 400, "1"},
          {"PUT /key", TTL("-1"), 400, "1"},
          {"PUT /key", TTL("+1"), 400, "1"},
          {"PUT /key", TTL("1.5"), 400, "1"},
          {"POST /key", TTL("10s"), 400, "1"},
          {"PUT /key", TTL(""), 400, "1"},
          {"PUT /key", TTL("315360001"), 400, "1"},
          {"PUT /key", TTL("18446744073709551617"), 400, "1"},
          {"PUT /key", TTL("315360000"), 201, "1"},
          {"PUT /key", TTL("3099"), 204, "2"},
          {"GET /key", TTL("x"), 200, "2", "TTL: 30"},
          {"HEAD /key", "", 200, "", "TTL: 30"},
          {"GET /key", IF_NONE_MATCH("*"), 304, "", "TTL: 30"});
}

/* A wait of 60 seconds is longer than the client's patience. */
TEST_CASE(read_with_news_does_not_wait) {
    STEPS({"GET /key?wait=", "", 400},
          {"GET /key?wait=61", "", 400},
          {"GET /key?wait=-1", "", 400},
          {"GET /key?wait=0.5", "", 400},
          {"GET /key?wait=0", "", 404},
          {"GET /key?wait=60", IF_NONE_MATCH("*"), 404},
          {"GET /key?wait=60", IF_NONE_MATCH("\"x\""), 404},
          {"PUT /key", "", 201, "1"},
          {"GET /key?wait=60", "", 200, "1"},
          {"HEAD /key?wait=60", IF_NONE_MATCH("\"x\""), 200},
          {"GET /key?wait=60", IF_MATCH("\"x\""), 412},
          {"GET /key?wait=0", IF_NONE_MATCH("ETAG"), 304});
}

/* ---- Short listings, and the paths of the server */

TEST_CASE(listing_matches_a_decoded_prefix) {
    STEPS({"PUT /my%20photos/1", "", 201, "1"},
          {"PUT /not/my%20photos/2", "", 201, "1"},
          {"PUT /my+photos/3", "", 201, "1"},
          {"PUT /my%20photos/4", "", 201, "1"},
          {"DELETE /my%20photos/4", "", 204},
          {"GET /?list&prefix=my+photos%2F", "", 200, "my%20photos/1\n"},
          {"GET /?prefix=my%20photos/1&list=", "", 200, "my%20photos/1\n"},
          {"GET /?list&prefix=my%2B", "", 200, "my%2Bphotos/3\n"},
          {"GET /?list&prefix=photos", "", 200, "", "Content-Type: text/plain"},
          {"GET /?list&prefix=_health", "", 200, ""},
          {"GET /?list&prefix=%z", "", 400},
          {"GET /?list&prefx=my", "", 400});
}

TEST_CASE(standalone_node_describes_itself) {
    const char *json = TYPE("application/json");

    STEPS({"GET /", "", 200, NULL, "?list"},
          {"GET /_health?v=3", "", 200},
          {"GET /_nodes/any/key", "", 200, NULL, json},
          {"GET /_cluster_status", "", 200, NULL, json},
          {"GET /_cluster_status", "", 200, NULL, "\"moving\":0,"},
          {"GET /_cluster_status", "", 200, NULL, "\"etcd\":false,"},
          {"GET /_cluster_status", "", 200, NULL, "\"status\":\"Ready\""},
          {"DELETE /_nodes/delete/a", "", 409},
          {"DELETE /_nodes/delete/b", "", 404, NULL, "/_cluster_status\n"},
          {"PUT /key", "", 201, repeated('v', 77000)},
          {"GET /_metrics", "", 200, NULL, "\nestoraje_live_bytes 770"},
          {"GET /_metrics", "", 200, NULL, "\nestoraje_ready 1\n"});
}

TEST_CASE(response_counters_leave_out_the_reserved_paths) {
    STEPS({"PUT /_ready", "", 403, "1"},
          {"GET /key", "", 404},
          {"PUT /key", "", 201, "1"},
          {"GET /?list", "", 200},
          {"GET /key", IF_NONE_MATCH("ETAG"), 304},
          {"GET /_metrics", "", 200, NULL, "_responses_2xx_total 2\n"},
          {"GET /_metrics", "", 200, NULL, "_responses_3xx_total 1\n"},
          {"GET /_metrics", "", 200, NULL, "_responses_4xx_total 1\n"},
          {"GET /_metrics", "", 200, NULL, "_responses_5xx_total 0\n"});
}
/* clang-format on */

/* ---- ETags */

/* Write a key, and return its new ETag. */
static char *put(int port, const char *key, const char *headers) {
    struct response response = http(port, text("PUT /%s", key), headers, "1");

    assert_in_range(response.status, 201, 204);
    return response_header(response, "ETag");
}

TEST_CASE(one_of_many_simultaneous_swaps_succeeds) {
    int port = node_run("")->port;
    const char *condition = text(IF_MATCH("%s"), put(port, "key", ""));

    assert_int_equal(http_many(port, "PUT /key?", condition, "2", 32, 204), 1);
}

/* The value never changes, and the ETags get more significant digits. */
TEST_CASE(etags_increase_across_deletes_and_crashes) {
    struct node *node = node_run("-sync second");
    const char *previous = "";

    for (int i = 1; i < 150; i++) {
        const char *etag = put(node->port, "key", "");

        EXPECT(strcmp(etag, previous) > 0, "%s follows %s", etag, previous);
        previous = etag;
        if (i % 7 == 0)
            http_expect(node->port, "DELETE /key", "", NULL, 204);
        if (i % 60 == 0)
            node_restart(node);
    }
}

/* ---- Expiry */

static int ttl_of(int port, const char *line) {
    return atoi(response_header(http_expect(port, line, "", NULL, 200), "TTL"));
}

static bool has_expired(int port, const char *line) {
    struct response response = http(port, line, "", NULL);

    if (response.status == 200)
        assert_in_range(atoi(response_header(response, "TTL")), 1, 2);
    return response.status == 404;
}

TEST_CASE(latest_write_decides_when_a_key_expires) {
    int port = node_run("")->port;

    put(port, "permanent", TTL("1"));
    put(port, "permanent", "");
    put(port, "renewed", TTL("1"));
    put(port, "renewed", TTL("3600"));
    put(port, "shortened", TTL("3600"));
    int64_t written_at = now_ms();
    put(port, "shortened", TTL("2"));
    http_expect(port, "PUT /shortened", IF_NONE_MATCH("*"), "1", 412);

    WAIT_UNTIL(has_expired(port, "GET /shortened"));
    assert_in_range(now_ms() - written_at, 2000, 8000);
    assert_in_range(ttl_of(port, "GET /renewed"), 3590, 3599);
    assert_null(
        strstr(http_expect(port, "GET /permanent", "", NULL, 200).head, "TTL"));
    http_expect(port, "PUT /shortened", IF_NONE_MATCH("*"), "1", 201);
}

TEST_CASE(keys_expire_while_the_node_is_down) {
    struct node *node = node_run("-sync second");

    assert_int_equal(
        http_many(node->port, "PUT /", TTL("3000"), "1", 2000, 201), 2000);
    put(node->port, "later", TTL("7200"));
    node->can_have_faults = true;
    node_fault(node, "future-clock", true);
    node_restart(node);
    WAIT_UNTIL(
        !strcmp(http(node->port, "GET /?list", "", NULL).body, "later\n"));
    assert_in_range(ttl_of(node->port, "GET /later"), 3500, 3601);
}

/* ---- Waiting */

static FILE *waiter_start(int port, const char *headers) {
    FILE *connection = http_start(port, "GET /key?wait=60", headers, NULL);

    assert_false(http_has_input(connection, QUIET_MS));
    return connection;
}

TEST_CASE(waiters_wake_when_their_condition_ends) {
    int port = node_run("")->port;
    char *large = repeated('x', MIB);
    FILE *appears = waiter_start(port, "");

    http_send(appears, "GET /pipelined", "", NULL, 0);
    const char *etag = put(port, "key", "");
    assert_string_equal(http_receive(appears, false).body, "1");
    assert_int_equal(http_receive(appears, false).status, 404);

    FILE *changes = waiter_start(port, text(IF_NONE_MATCH("%s"), etag));
    FILE *goes = waiter_start(port, IF_NONE_MATCH("*"));
    http_expect(port, "PUT /key", "", large, 204);
    assert_true(strcmp(http_receive(changes, false).body, large) == 0);
    assert_false(http_has_input(goes, QUIET_MS));
    http_expect(port, "DELETE /key", "", NULL, 204);
    assert_int_equal(http_receive(goes, false).status, 404);

    put(port, "key", TTL("1"));
    http_expect(port, "GET /key?wait=60", IF_NONE_MATCH("*"), NULL, 404);
}

TEST_CASE(wait_ends_when_the_time_is_up) {
    int port = node_run("")->port;

    put(port, "key", "");
    int64_t started_at = now_ms();
    FILE *same = http_start(port, "GET /key?wait=1", IF_NONE_MATCH("*"), NULL);
    http_expect(port, "GET /absent?wait=1", "", NULL, 404);
    assert_in_range(now_ms() - started_at, 990, 5000);
    assert_int_equal(http_receive(same, false).status, 304);
}

/* A node cannot tell a client that has gone from one that has half-closed. */
TEST_CASE(waiters_that_leave_are_forgotten) {
    struct node *node = node_run("");
    FILE *closes = waiter_start(node->port, "");
    FILE *resets = waiter_start(node->port, "");
    struct linger reset = {.l_onoff = 1};

    setsockopt(fileno(resets), SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    fclose(resets);
    shutdown(fileno(closes), SHUT_WR);
    assert_int_equal(http_receive(closes, false).status, 404);
    put(node->port, "key", "");
    node_stop(node);
}

/* ---- Listings of odd keys, and long listings */

/* curl removes dot segments from a URL, and expands brackets and braces. */
TEST_CASE(curl_can_read_each_listed_key) {
    const char *const keys[] = {
        "plain",      "a%20b",     "%00",      "%FF%FE",  "100%25", "%3Fa=b",
        "%23x",       "a+b",       "~-._",     "a//b",    "end/",   "%2Fetc",
        "%0A%0D",     "%22%27%5C", "[1-2]{a}", "_next/a", "_",      "...",
        "a%2F..%2Fb", "a%2F.%2Fb", "..%2Fb",   "a%2F..",  "a%2F.",  "%252E"};
    int port = node_run("")->port;

    for (size_t i = 0; i < COUNT(keys); i++)
        http_expect(port, text("PUT /%s", keys[i]), "", text("(%zu)", i), 201);
    shell("url=http://127.0.0.1:%d/; export no_proxy='*'; curl -sS $url?list |"
          " sed \"s,^,$url,\" | xargs curl -sS >curl.log 2>&1",
          port);
    for (size_t i = 0; i < COUNT(keys); i++)
        EXPECT(occurrences(file_read("curl.log", NULL), text("(%zu)", i)) == 1,
               "curl did not read %s exactly once", keys[i]);
}

/* Each of these keys takes 3 KB in a listing, so together they are far more
 * than the buffers of a socket hold. */
#define LONG_KEYS 5000

static void long_keys_write(int port, const char *method, char name,
                            int status) {
    const char *line = text("%s /%s%c", method, repeated('!', 1000), name);

    http_expect_many(port, line, "", LONG_KEYS, status);
}

/* Return how many long keys with this name are listed. None may be repeated. */
static int long_keys_count(const char *listing, char name) {
    bool is_listed[LONG_KEYS] = {false};
    int count = 0;

    for (char *at = strchr(listing, name); at != NULL;
         at = strchr(at + 1, name)) {
        int number = atoi(at + 1);
        EXPECT(!is_listed[number], "%c%d is listed twice", name, number);
        is_listed[number] = true;
        count++;
    }
    return count;
}

/* Request a listing, and leave it unread once it has begun. */
static FILE *listing_start(int port, const char *version) {
    FILE *connection = http_connect(port);
    char *request = text("GET /?list HTTP/%s\r\nHost: h\r\n\r\n", version);

    http_print(connection, request);
    assert_true(http_has_input(connection, PATIENCE_MS));
    return connection;
}

TEST_CASE(listing_has_each_key_once_despite_writes) {
    int port = node_run("-sync second")->port;

    long_keys_write(port, "PUT", 's', 201);
    long_keys_write(port, "PUT", 'd', 201);
    FILE *connection = listing_start(port, "1.1");
    long_keys_write(port, "PUT", 's', 204);
    long_keys_write(port, "PUT", 'n', 201);
    long_keys_write(port, "DELETE", 'd', 204);

    struct response listing = http_receive(connection, false);
    assert_int_equal(listing.status, 200);
    assert_int_equal(long_keys_count(listing.body, 's'), LONG_KEYS);

    /* The node cannot have collected the whole listing in advance. */
    assert_true(long_keys_count(listing.body, 'd') < LONG_KEYS);
}

/* The last partitions have no keys, so the listing ends without a last byte. */
TEST_CASE(short_listing_over_http_1_0_ends) {
    int port = node_run("")->port;

    put(port, "key", "");
    struct response all = http_receive(listing_start(port, "1.0"), false);
    assert_int_equal(all.status, 200);
    assert_string_equal(all.body, "key\n");
}

/* HTTP/1.0 has no chunks, so only a reset can show that the rest is missing. */
TEST_CASE(listing_that_breaks_off_looks_broken) {
    struct node *node = node_run("-sync second");

    long_keys_write(node->port, "PUT", 's', 201);
    struct response all = http_receive(listing_start(node->port, "1.0"), false);
    assert_int_equal(all.status, 200);
    assert_int_equal(occurrences(all.body, "\n"), LONG_KEYS);

    FILE *with_chunks = listing_start(node->port, "1.1");
    FILE *without_chunks = listing_start(node->port, "1.0");
    node_kill(node);
    assert_int_equal(http_receive(with_chunks, false).status, 0);
    assert_int_equal(http_receive(without_chunks, false).status, 0);
}

/* ---- Metrics */

TEST_CASE(metrics_have_the_format_of_prometheus) {
    int port = node_run("")->port;
    char *page = http_expect(port, "GET /_metrics", "", NULL, 200).body;

    file_write("metrics.log", page, strlen(page));
    assert_int_equal(
        shell("grep -Ev '^(# HELP .*|# TYPE [a-z0-9_]+ (counter|gauge|summary)|"
              "estoraje_[a-z0-9_]+([{]version=.*[}])? [0-9.]+)$' metrics.log"),
        1);

    /* Each sample has a HELP. A summary has one for its sum and its count. */
    assert_int_equal(
        shell("sed -E '/^#/d; s/(_sum|_count)?[ {].*//' metrics.log |"
              " uniq >names &&"
              " grep '^# HELP [^ ]* .' metrics.log | cut -d ' ' -f 3 | diff - "
              "names"),
        0);
}
