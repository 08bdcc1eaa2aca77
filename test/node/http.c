/*
 * http.c - The syntax and framing of requests, and connections (RFC 9112).
 *
 * If a proxy and a node disagree about where a request ends, a client can hide
 * one request inside another. The node therefore rejects whatever could be read
 * in two ways, and then closes the connection.
 */
#include "../support/harness.h"

#include <sys/socket.h>

#define VERSION       " HTTP/1.1\r\nHost: h\r\n"
#define GET           "GET /key" VERSION
#define PUT           "PUT /key" VERSION
#define POST          "POST /key" VERSION
#define EMPTY_PUT     PUT LENGTH("0") "\r\n"
#define LENGTH(value) "Content-Length: " value "\r\n"
#define CODING(value) "Transfer-Encoding: " value "\r\n"
#define CONTINUE      "Expect: 100-continue\r\n"
#define CHUNKED_PUT   PUT CODING("chunked") "\r\n"
#define CHUNK         "1\r\n1\r\n"
#define LAST_CHUNK    "0\r\n\r\n"
#define CHUNKED_BODY  "\r\n" CHUNK LAST_CHUNK

/* This starts the node of a BOTH_WAYS_TEST_CASE. */
static struct node *(*server_run)(const char *flags);

/* Define a test that runs once on a port, and once on a Unix socket. */
#define BOTH_WAYS_TEST_CASE(name)        \
    static void name(void);              \
    TEST_CASE(name##_on_a_port) {        \
        server_run = node_run;           \
        name();                          \
    }                                    \
    TEST_CASE(name##_on_a_unix_socket) { \
        server_run = node_run_on_socket; \
        name();                          \
    }                                    \
    static void name(void)

/* Receive the final responses up to the end of the connection. Return their
 * statuses and values, as in "200, 200 abc, 400". */
static char *responses_receive(FILE *connection) {
    char *summary = "";

    for (;;) {
        struct response response = http_receive(connection, false);

        if (response.head[0] == '\0')
            break;
        if (response.status == 100)
            continue;
        summary = text("%s, %d", summary, response.status);
        if (response.status == 200 && response.len > 0)
            summary = text("%s %s", summary, response.body);
        if (response.status >= 400 && response.status != 404)
            EXPECT(is_one_line(response.body), "got \"%s\"", response.body);
    }
    EXPECT(feof(connection), "the connection did not end cleanly");
    return summary + strspn(summary, ", ");
}

/* Send the requests, in which ~ stands for NUL, in pieces of `piece` bytes. */
static FILE *requests_send(const struct node *node, const char *requests,
                           size_t piece) {
    FILE *connection = http_connect(node);
    char *bytes = strdup(requests);
    size_t len = strlen(requests);

    for (size_t i = 0; i < len; i++) {
        if (bytes[i] == '~')
            bytes[i] = '\0';
    }
    for (size_t at = 0; at < len; at += piece) {
        http_write(connection, bytes + at, piece < len - at ? piece : len - at);
        usleep(50);
    }
    free(bytes);
    return connection;
}

/* Expect the responses, and then close the connection. */
static void expect_responses(FILE *connection, const char *requests,
                             const char *expected) {
    const char *actual = responses_receive(connection);

    EXPECT(strcmp(actual, expected) == 0,
           "expected \"%s\", but got \"%s\" for:\n%.300s", expected, actual,
           requests);
    fclose(connection);
}

/* Expect each request to get the status, to store nothing, and to end its
 * connection although the client stays. The list ends with null. */
static void expect_rejected(int status, const char *const *requests) {
    struct node *node = server_run("");

    for (; *requests != nullptr; requests++)
        expect_responses(requests_send(node, *requests, MIB), *requests,
                         text("%d", status));
    expect_read(node, "/?list", "");
}

#define EXPECT_REJECTED(status, ...) \
    expect_rejected(status, (const char *[]){__VA_ARGS__, nullptr})

/* clang-format off */
BOTH_WAYS_TEST_CASE(malformed_request_lines_are_rejected) {
    EXPECT_REJECTED(400,
        "garbage\r\n\r\n",
        "GET /key\r\n\r\n",
        "G(T /key" VERSION "\r\n",
        "GET /key http/1.1\r\nHost: h\r\n\r\n",
        "GET /key HTTP/1.10\r\nHost: h\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "GET /key HTTP/1.1 \r\nHost: h\r\n\r\n",
        "GET /key HTTP/1.1\nHost: h\r\n\r\n",
        "GET /key\tHTTP/1.1\r\nHost: h\r\n\r\n",
        "GET" VERSION "\r\n",
        "GET " VERSION "\r\n",
        "GET key" VERSION "\r\n",
        "GET /a b" VERSION "\r\n",
        "GET /a\tb" VERSION "\r\n",
        "GET /key~" VERSION "\r\n",
        "GET /key\x7f" VERSION "\r\n",
        "GET  /key" VERSION "\r\n",
        " " GET "\r\n",
        "\r" GET "\r\n");
}

BOTH_WAYS_TEST_CASE(malformed_headers_are_rejected) {
    EXPECT_REJECTED(400,
        GET ": a\r\n\r\n",
        GET "X\r\n\r\n",
        GET "X Y: a\r\n\r\n",
        GET "X\xe9: a\r\n\r\n",
        GET "X : a\r\n\r\n",
        GET "X: a~b\r\n\r\n",
        GET "X: a\x08\r\n\r\n",
        GET "X: a\r\n b\r\n\r\n",
        GET "X: a\r\n\tb: c\r\n\r\n",
        GET " \r\n\r\n",
        GET "X\r: a\r\n\r\n",
        GET "X: a\rb\r\n\r\n",
        GET "X: a\r\r\n\r\n",
        GET "X: a\n\r\n",
        "GET /key HTTP/1.1\r\n Host: h\r\n\r\n");
}

BOTH_WAYS_TEST_CASE(ambiguous_lengths_are_rejected) {
    EXPECT_REJECTED(400,
        PUT LENGTH("") "\r\n",
        PUT LENGTH("+1") "\r\n1",
        PUT LENGTH("-1") "\r\n1",
        PUT LENGTH("0x1") "\r\n1",
        PUT LENGTH("1a") "\r\n1",
        PUT LENGTH("1 1") "\r\n1",
        PUT LENGTH("1, 2") "\r\n1",
        PUT LENGTH("1") LENGTH("2") "\r\n12",
        PUT LENGTH("11") CODING("chunked") CHUNKED_BODY,
        PUT CODING("chunked") LENGTH("11") CHUNKED_BODY,
        PUT CODING("chunked") CODING("chunked") CHUNKED_BODY,
        PUT CODING("\vchunked") CHUNKED_BODY,
        PUT CODING("identity") CHUNKED_BODY,
        PUT CODING("xchunked") CHUNKED_BODY,
        PUT CODING("chunked, gzip") CHUNKED_BODY,
        PUT "Content-Length : 1\r\n\r\n1",
        PUT "Transfer-Encoding : chunked\r\n" CHUNKED_BODY,
        "PUT /key HTTP/1.0\r\n" CODING("chunked") CHUNKED_BODY);
}

BOTH_WAYS_TEST_CASE(malformed_chunks_are_rejected) {
    EXPECT_REJECTED(400,
        CHUNKED_PUT "\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT ";a\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1 \r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT " 1\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "0x1\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "-1\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1g\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1\r1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1;a\nb\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1\r\n1\n" LAST_CHUNK,
        CHUNKED_PUT "1\r\n1" LAST_CHUNK,
        CHUNKED_PUT "1\r\n12\r\n" LAST_CHUNK,
        CHUNKED_PUT "3\r\n12\r\n" LAST_CHUNK,
        CHUNKED_PUT CHUNK "0\r\n\n",
        CHUNKED_PUT CHUNK "0\r\nX: y\n\r\n");
}

/* These never end with an empty line, so the node must not wait for one. */
BOTH_WAYS_TEST_CASE(hopeless_requests_are_rejected_at_once) {
    const char *endless = repeated('x', 17000);

    EXPECT_REJECTED(400,
        "GET /key HTTP/1.1\nHost: h\n\n",
        GET "\n",
        "\x16\x03\x01\x02~\x01~\x01\xfc\x03\x03", /* TLS begins like this. */
        text("GET /%s", endless),
        text(GET "X: %s", endless),
        text(GET "X: %.9000s\r\nY: %.9000s\r\n", endless, endless),
        text(CHUNKED_PUT "1;%s", endless));
}

BOTH_WAYS_TEST_CASE(lengths_over_16_mib_are_rejected) {
    EXPECT_REJECTED(413,
        PUT LENGTH("16777217") "\r\n1",
        PUT LENGTH("4294967297") "\r\n1",           /* 2^32 + 1 */
        PUT LENGTH("18446744073709551617") "\r\n1", /* 2^64 + 1 */
        CHUNKED_PUT "1000001\r\n1",
        CHUNKED_PUT "10000000000000001\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT CHUNK "ffffffffffffffff\r\n" LAST_CHUNK,
        CHUNKED_PUT CHUNK "1000000\r\n1");
}

static const struct {
    const char *requests;
    const char *responses;
} conversations[] = {
    /* Bodies */
    {PUT LENGTH("1") "\r\n1\r\n", "200"}, /* An empty line is no request. */
    {PUT LENGTH("5") "\r\nab\r\n\r" GET "\r\n", "200, 200 ab\r\n\r"},
    {PUT LENGTH("19") "\r\nGET /a HTTP/1.0\r\n\r\n", "200"},
    {PUT "content-LENGTH:1\r\n\r\n1" GET "\r\n", "200, 200 1"},
    {PUT LENGTH("\t 1\t ") "\r\n1\r\n" GET "\r\n", "200, 200 1"},
    {EMPTY_PUT GET "\r\n", "200, 200"},
    {PUT "\r\n", "411"},
    {PUT CONTINUE LENGTH("1") "\r\n1" GET "\r\n", "200, 200 1"},
    {GET LENGTH("3") "\r\nabc" GET "\r\n", "404, 404"},
    {"DELETE /key" VERSION CODING("chunked") CHUNKED_BODY GET "\r\n",
     "200, 404"},

    /* Chunks */
    {PUT CODING("CHUNKED") CHUNKED_BODY GET "\r\n", "200, 200 1"},
    {CHUNKED_PUT LAST_CHUNK GET "\r\n", "200, 200"},
    {POST CODING("chunked") CHUNKED_BODY GET "\r\n", "200, 200 1"},
    {POST CODING("chunked") "\r\n" LAST_CHUNK, "400"},
    {CHUNKED_PUT "a\r\n0123456789\r\nB\r\nabcdefghijk\r\n" LAST_CHUNK
     GET "\r\n", "200, 200 0123456789abcdefghijk"},
    {CHUNKED_PUT "4\r\n\r\n0\r\r\n" LAST_CHUNK GET "\r\n", "200, 200 \r\n0\r"},
    {CHUNKED_PUT "1;a=\"b\"\r\n1\r\n" LAST_CHUNK GET "\r\n", "200, 200 1"},
    {CHUNKED_PUT CHUNK "0\r\n" LENGTH("5") "\r\n" GET "\r\n", "200, 200 1"},
    {CHUNKED_PUT CHUNK LAST_CHUNK PUT LENGTH("1") "\r\n2" GET "\r\n",
     "200, 200, 200 2"},

    /* Targets and headers that are unusual, but valid */
    {PUT LENGTH("1") "\r\n1GET http://h:80/key" VERSION "\r\n", "200, 200 1"},
    {"GET /key HTTP/1.1\r\n\r\n" GET "Host: u@h/\r\n\r\n", "404, 404"},
    {GET "X:\r\nX: a:b\tc \xff\r\n\r\n", "404"},
    {GET "Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n" GET "\r\n", "404, 404"},

    /* The end of a connection */
    {GET "Connection: close\r\n\r\n" EMPTY_PUT, "404"},
    {GET "connection: x, CLOSE ,y\r\n\r\n" EMPTY_PUT, "404"},
    {GET "Connection: closed\r\n\r\n" GET "\r\n", "404, 404"},
    {EMPTY_PUT GET "\r\nGET\r\n" GET "\r\n", "200, 200, 400"},
    {"GET /key HTTP/1.0\r\n\r\n" EMPTY_PUT, "404"},
    {"GET /key HTTP/1.0\r\nConnection: TE, Keep-Alive\r\n\r\n" GET "\r\n",
     "404, 404"},

    /* Bodies that break off */
    {PUT LENGTH("3") "\r\n12", "400"},
    {CHUNKED_PUT CHUNK, "400"},
    {CHUNKED_PUT CHUNK "0\r\n", "400"},
};
/* clang-format on */

/* TCP may cut a request anywhere, so each one is also sent byte by byte. */
BOTH_WAYS_TEST_CASE(requests_mean_the_same_in_one_piece_or_many) {
    struct node *node = server_run("-sync second");

    for (size_t i = 0; i < 2 * COUNT(conversations); i++) {
        const char *requests = conversations[i / 2].requests;
        const char *responses = conversations[i / 2].responses;
        FILE *connection = requests_send(node, requests, i % 2 == 0 ? MIB : 1);
        bool is_stored = requests[0] == 'P' && responses[0] == '2';

        shutdown(fileno(connection), SHUT_WR);
        expect_responses(connection, requests, responses);
        http_expect(node, "GET /key", "", nullptr, is_stored ? 200 : 404);
        put(node, "/key", nullptr);
    }
}

/* Send a text, and expect a response head that contains `part`. Return it. */
static struct response expect_head(FILE *connection, const char *sent,
                                   const char *part) {
    assert_true(http_print(connection, sent));
    struct response response = http_receive(connection, true);
    EXPECT(strncmp(response.head, "HTTP/1.", 7) == 0 &&
               strcasestr(response.head, part) != nullptr,
           "expected %s, but got:\n%s", part, response.head);
    return response;
}

/* A body after any of these responses would spoil the next status line. */
BOTH_WAYS_TEST_CASE(responses_have_no_stray_bodies) {
    FILE *c = http_connect(server_run(""));

    expect_head(c, GET "\r\n", " 404 ");
    char *etag = response_header(
        expect_head(c, PUT LENGTH("1") "\r\n1", " 200 "), "ETag");

    /* The benchmark `ab -k` would wait for the body of a 304 with a length. */
    struct response unchanged =
        expect_head(c, text(GET "If-None-Match: %s\r\n\r\n", etag), " 304 ");
    assert_int_equal(atoi(response_header(unchanged, "Content-Length")), 0);

    expect_head(c, "GET /none HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
                "Connection: keep-alive");
    expect_head(c, "HEAD /key" VERSION "\r\n", " 200 ");
    expect_head(c, "HEAD /?list" VERSION "\r\n", " 200 ");
    expect_head(c, "HEAD /_metrics" VERSION "\r\n", " 200 ");
    expect_head(c, "HEAD /key" VERSION "X : y\r\n\r\n", " 400 ");
    assert_int_equal(fgetc(c), EOF);
    assert_true(feof(c));
}

BOTH_WAYS_TEST_CASE(only_an_acceptable_request_gets_100_continue) {
    struct node *node = server_run("");
    FILE *c = http_connect(node);

    expect_head(c, PUT CONTINUE LENGTH("1") "\r\n", " 100 ");
    expect_head(c, "1", " 200 ");
    expect_head(c, PUT CONTINUE LENGTH("16777217") "\r\n", " 413 ");

    /* HTTP/1.0 has no interim responses. */
    expect_head(http_connect(node),
                "PUT /key HTTP/1.0\r\n" CONTINUE LENGTH("1") "\r\n1", " 200 ");
}

/* Send a request with this Host, and expect the status. */
static void expect_for_host(const struct node *node, const char *host,
                            const char *line, int status) {
    FILE *connection = http_connect(node);

    http_print(connection, text("%s HTTP/1.1\r\nHost: %s\r\n\r\n", line, host));
    struct response response = http_finish(connection);
    EXPECT(response.status == status, "%s for the host %s got %d %s", line,
           host, response.status, response.body);
    if (status != 403)
        return;

    /* Behind a proxy, -host would move the node out from behind it. */
    assert_true(is_one_line(response.body));
    assert_non_null(strstr(response.body, "proxy"));
    assert_null(strstr(response.body, "-host"));
}

/* The owner of a web page can point the page's name at 127.0.0.1. A browser
 * then lets that page read from the node, and sends that name as the Host. */
TEST_CASE(node_on_loopback_refuses_a_foreign_host) {
    const char *const own[] = {
        "127.0.0.1", "127.0.0.2:80",  "192.0.2.1:8000", "[::1]:8000",
        "localhost", "a.localhost",   "A.LocalHost:80", "[::ffff:127.0.0.1]",
        "node:8000", "store.example", "Store.EXAMPLE:1"};
    const char *const foreign[] = {
        "page.example",      "page.example:8000", "page.example.",
        "localhost.example", "page.notlocalhost", "a.localhost.example",
        "127.0.0.1.example", "a.store.example",   "store.example.test",
        "store.exam",        "1.2.cafe"};
    const char *const lines[] = {"GET /key",     "GET /?list", "GET /_export",
                                 "GET /_health", "GET /",      "DELETE /key"};
    struct node *node = node_new("a");

    node->host = "127.0.0.2";
    node->flags = "-host store.example -listen 127.0.0.2";
    node_start(node);
    put(node, "/key", "1");
    for (size_t i = 0; i < COUNT(foreign); i++) {
        for (size_t j = 0; j < COUNT(lines); j++)
            expect_for_host(node, foreign[i], lines[j], 403);
    }
    for (size_t i = 0; i < COUNT(own); i++)
        expect_for_host(node, own[i], "GET /key", 200);
}

TEST_CASE(ipv4_loopback_counts_also_in_the_form_of_ipv6) {
    struct node *node = node_new("a");

    if (access("/proc/net/if_inet6", F_OK) != 0)
        test_skip("this system has no IPv6");
    node->flags = "-listen ::ffff:127.0.0.1";
    node_start(node);
    expect_for_host(node, "page.example", "GET /", 403);
}

/* A client that imitates the messages of nodes must not learn anything, and
 * must not make the node collect endless input. */
BOTH_WAYS_TEST_CASE(client_cannot_act_as_a_node) {
    const char *endless = repeated('1', MIB);

    EXPECT_REJECTED(400, text("VIEW %s", endless), text("NODE %s", endless),
                    text("VIEW 1 0 0-0 0 16000000\n%s", endless),
                    "NODE 0000000000000000\r\nFETCH key\n");
}

/* A Unix socket has no reset, so such a stream would look complete even if it
 * had broken off. */
TEST_CASE(unix_socket_refuses_a_stream_in_http_1_0) {
    const char *const lines[] = {"GET /?list", "GET /_export", "HEAD /?list"};
    struct node *node = node_run_on_socket("");

    put(node, "/key", "1");
    for (size_t i = 0; i < COUNT(lines); i++) {
        FILE *connection = http_connect(node);
        bool is_head = lines[i][0] == 'H';

        http_print(connection, text("%s HTTP/1.0\r\n\r\n", lines[i]));
        struct response response = http_receive(connection, is_head);
        assert_int_equal(response.status, 400);
        assert_true(is_head || strstr(response.body, "HTTP/1.1") != nullptr);
        fclose(connection);
        http_expect(node, lines[i], "", nullptr, 200);
    }
    MUST("curl -fs --unix-socket socket localhost/_export >export");
    MUST("curl -fs0 --unix-socket socket -T export localhost/_import >output");
}
