/*
 * http.c - The syntax and framing of requests, and connections (RFC 9112).
 *
 * If a proxy and a node disagree about where a request ends, a client can hide
 * one request inside another. The node therefore rejects whatever could be read
 * in two ways, and then closes the connection.
 */
#include "harness.h"

#include <sys/socket.h>

#define VERSION       " HTTP/1.1\r\nHost: h\r\n"
#define GET           "GET /key" VERSION
#define PUT           "PUT /key" VERSION
#define LENGTH(value) "Content-Length: " value "\r\n"
#define CODING(value) "Transfer-Encoding: " value "\r\n"
#define CONTINUE      "Expect: 100-continue\r\n"
#define CHUNKED_PUT   PUT CODING("chunked") "\r\n"
#define CHUNK         "1\r\n1\r\n"
#define LAST_CHUNK    "0\r\n\r\n"
#define CHUNKED_BODY  "\r\n" CHUNK LAST_CHUNK

/* Receive the final responses up to the end of the connection. Return their
 * statuses, values and Connection headers, as in "201, 200 abc, 400 close". */
static char *responses_receive(FILE *connection) {
    char *summary = "";

    for (;;) {
        struct response response = http_receive(connection, false);
        const char *option = response_header(response, "Connection");

        if (response.head[0] == '\0')
            break;
        if (response.status == 100)
            continue;
        summary = text("%s, %d", summary, response.status);
        if (response.status == 200)
            summary = text("%s %s", summary, response.body);
        if (option[0] != '\0')
            summary = text("%s %s", summary, option);
        if (response.status >= 400 && response.status != 404)
            EXPECT(is_one_line(response.body), "got \"%s\"", response.body);
    }
    EXPECT(feof(connection), "the connection did not end cleanly");
    return summary + strspn(summary, ", ");
}

/* Send the requests, in which ~ stands for NUL, in pieces of `piece` bytes.
 * Expect these responses, and that only a 201 among them has stored "key". */
static void expect_responses(int port, const char *requests, size_t piece,
                             const char *expected) {
    FILE *connection = http_connect(port);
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
    shutdown(fileno(connection), SHUT_WR);
    const char *actual = responses_receive(connection);
    fclose(connection);
    EXPECT(strcmp(actual, expected) == 0,
           "expected \"%s\", but got \"%s\" for:\n%.300s", expected, actual,
           requests);
    bool is_stored = strstr(expected, "201") != NULL;
    http_expect(port, "DELETE /key", "", NULL, is_stored ? 204 : 404);
}

/* Expect each request to get the status and to end its connection, so that the
 * request that follows it gets no response. The list ends with NULL. */
static void expect_rejected(int status, const char *const *requests) {
    int port = node_run("")->port;

    for (; *requests != NULL; requests++)
        expect_responses(port, text("%s" GET "\r\n", *requests), MIB,
                         text("%d close", status));
}

#define EXPECT_REJECTED(status, ...) \
    expect_rejected(status, (const char *[]){__VA_ARGS__, NULL})

/* clang-format off */
TEST_CASE(malformed_request_lines_are_rejected) {
    EXPECT_REJECTED(400,
        "garbage\r\n\r\n",
        "\x16\x03\x01\x02\x01\xfe\x03\x03\r\n\r\n", /* This resembles TLS. */
        "GET /key\r\n\r\n",
        "GET /key http/1.1\r\nHost: h\r\n\r\n",
        "GET /key HTTP/1\r\nHost: h\r\n\r\n",
        "GET /key HTTP/1.10\r\nHost: h\r\n\r\n",
        "GET /key HTTP/2.0\r\nHost: h\r\n\r\n",
        "GET /key HTTP/1.1 \r\nHost: h\r\n\r\n",
        "GET /key HTTP/1.1\nHost: h\r\n\r\n",
        "GET /key\tHTTP/1.1\r\nHost: h\r\n\r\n",
        "GET" VERSION "\r\n",
        "GET " VERSION "\r\n",
        "GET key" VERSION "\r\n",
        "GET ?list" VERSION "\r\n",
        "GET /a b" VERSION "\r\n",
        "GET /a\tb" VERSION "\r\n",
        "GET /key#a" VERSION "\r\n",
        "GET /key~" VERSION "\r\n",
        "GET /key\x01" VERSION "\r\n",
        "GET /key\x7f" VERSION "\r\n",
        "GET  /key" VERSION "\r\n",
        "GET /key " VERSION "\r\n",
        "GET\t/key" VERSION "\r\n",
        " " GET "\r\n",
        "\r" GET "\r\n",
        "\n" GET "\r\n");
}

TEST_CASE(malformed_headers_are_rejected) {
    EXPECT_REJECTED(400,
        GET ": a\r\n\r\n",
        GET "X\r\n\r\n",
        GET "X Y: a\r\n\r\n",
        GET "X\xe9: a\r\n\r\n",
        GET "X~: a\r\n\r\n",
        GET "X : a\r\n\r\n",
        GET "X\t: a\r\n\r\n",
        GET "X: a~b\r\n\r\n",
        GET "X: a\x08\r\n\r\n",
        GET "X: a\r\n b\r\n\r\n",
        GET "X: a\r\n\tb: c\r\n\r\n",
        GET " \r\n\r\n",
        GET "X\r: a\r\n\r\n",
        GET "X: a\rb\r\n\r\n",
        GET "X: a\r\r\n\r\n",
        GET "X: a\n\r\n",
        GET "\r\r\n",
        GET "\n",
        GET "Host: h\r\n\r\n",
        "GET /key HTTP/1.1\r\n\r\n",
        "GET /key HTTP/1.1\r\n Host: h\r\n\r\n",
        "GET /key HTTP/1.1\r\nHost: h i\r\n\r\n",
        "GET /key HTTP/1.1\r\nHost: h/\r\n\r\n",
        "GET /key HTTP/1.1\r\nHost: u@h\r\n\r\n");
}

TEST_CASE(ambiguous_lengths_are_rejected) {
    EXPECT_REJECTED(400,
        PUT LENGTH("") "\r\n",
        PUT LENGTH("+1") "\r\n1",
        PUT LENGTH("-1") "\r\n1",
        PUT LENGTH("-0") "\r\n",
        PUT LENGTH("0x1") "\r\n1",
        PUT LENGTH("1a") "\r\n1",
        PUT LENGTH("1 1") "\r\n1",
        PUT LENGTH("1,") "\r\n1",
        PUT LENGTH("1, 1") "\r\n1",
        PUT LENGTH("1") LENGTH("1") "\r\n1",
        PUT LENGTH("1") LENGTH("2") "\r\n12",
        PUT LENGTH("11") CODING("chunked") CHUNKED_BODY,
        PUT CODING("chunked") LENGTH("11") CHUNKED_BODY,
        PUT CODING("chunked") CODING("chunked") CHUNKED_BODY,
        PUT CODING("\vchunked") CHUNKED_BODY,
        PUT "Content-Length : 1\r\n\r\n1",
        PUT "Transfer-Encoding : chunked\r\n" CHUNKED_BODY,
        "PUT /key HTTP/1.0\r\n" CODING("chunked") CHUNKED_BODY);
}

TEST_CASE(malformed_chunks_are_rejected) {
    EXPECT_REJECTED(400,
        CHUNKED_PUT "\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT ";a\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "1 \r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT " 1\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "0x1\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT "+1\r\n1\r\n" LAST_CHUNK,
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

TEST_CASE(unknown_methods_and_codings_are_rejected) {
    EXPECT_REJECTED(501,
        "get /key" VERSION "\r\n",
        "G(T /key" VERSION "\r\n",
        "OPTIONS /key" VERSION "\r\n",
        "PATCH /key" VERSION LENGTH("1") "\r\n1",
        PUT CODING("") CHUNKED_BODY,
        PUT CODING("identity") CHUNKED_BODY,
        PUT CODING("chunkedx") CHUNKED_BODY,
        PUT CODING("xchunked") CHUNKED_BODY,
        PUT CODING("gzip, chunked") CHUNKED_BODY,
        PUT CODING("chunked, gzip") CHUNKED_BODY,
        PUT CODING("chunked, chunked") CHUNKED_BODY,
        PUT CODING("gzip") CODING("chunked") CHUNKED_BODY);
}

TEST_CASE(lengths_over_16_mib_are_rejected) {
    EXPECT_REJECTED(413,
        PUT LENGTH("16777217") "\r\n1",
        PUT LENGTH("4294967297") "\r\n1",           /* 2^32 + 1 */
        PUT LENGTH("18446744073709551617") "\r\n1", /* 2^64 + 1 */
        CHUNKED_PUT "1000001\r\n1",
        CHUNKED_PUT "10000000000000001\r\n1\r\n" LAST_CHUNK,
        CHUNKED_PUT CHUNK "ffffffffffffffff\r\n" LAST_CHUNK,
        CHUNKED_PUT CHUNK "1000000\r\n1");
}
/* clang-format on */

TEST_CASE(endless_lines_are_rejected) {
    int port = node_run("")->port;
    const char *fits = repeated('x', 15000);
    const char *endless = repeated('x', 17000);

    expect_responses(port, text(GET "X: %s\r\n\r\n", fits), MIB, "404");
    expect_responses(port, text(GET "X: %s\r\nX: %s\r\n\r\n", fits, fits), MIB,
                     "431 close");
    expect_responses(port, text(GET "%s", endless), MIB, "431 close");
    expect_responses(port, text("GET /%s", endless), MIB, "414 close");
    expect_responses(port, text(CHUNKED_PUT "1;%s", endless), MIB, "431 close");
}

static const struct {
    const char *requests;
    const char *responses;
} conversations[] = {
    /* Bodies */
    {PUT LENGTH("5") "\r\nab\r\n\r" GET "\r\n", "201, 200 ab\r\n\r"},
    {PUT LENGTH("17") "\r\nGET /a HTTP/1.0\r\n", "201"},
    {PUT "content-LENGTH:1\r\n\r\n1" GET "\r\n", "201, 200 1"},
    {PUT LENGTH("\t 1\t ") "\r\n1\r\n" GET "\r\n", "201, 200 1"},
    {PUT "\r\n" GET "\r\n", "201, 200 "},
    {PUT CONTINUE LENGTH("1") "\r\n1" GET "\r\n", "201, 200 1"},
    {GET LENGTH("3") "\r\nabc" GET "\r\n", "404, 404"},
    {"DELETE /key" VERSION CODING("chunked") CHUNKED_BODY GET "\r\n",
     "404, 404"},

    /* Chunks */
    {PUT CODING("CHUNKED") CHUNKED_BODY GET "\r\n", "201, 200 1"},
    {CHUNKED_PUT LAST_CHUNK GET "\r\n", "201, 200 "},
    {CHUNKED_PUT "a\r\n0123456789\r\nB\r\nabcdefghijk\r\n" LAST_CHUNK GET
                 "\r\n",
     "201, 200 0123456789abcdefghijk"},
    {CHUNKED_PUT "4\r\n\r\n0\r\r\n" LAST_CHUNK GET "\r\n", "201, 200 \r\n0\r"},
    {CHUNKED_PUT "1;a=\"b\"\r\n1\r\n" LAST_CHUNK GET "\r\n", "201, 200 1"},
    {CHUNKED_PUT CHUNK "0\r\n" LENGTH("5") "\r\n" GET "\r\n", "201, 200 1"},
    {CHUNKED_PUT CHUNK LAST_CHUNK PUT LENGTH("1") "\r\n2" GET "\r\n",
     "201, 204, 200 2"},

    /* Targets and headers that are unusual, but valid */
    {PUT LENGTH("1") "\r\n1GET http://h:80/key" VERSION "\r\n", "201, 200 1"},
    {"GET /key HTTP/1.1\r\nHOST: [2001:db8::1]:80\r\n\r\n", "404"},
    {GET "X:\r\nX: a:b\tc \xff\r\n\r\n", "404"},
    {GET "Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n" GET "\r\n", "404, 404"},

    /* The end of a connection */
    {GET "Connection: close\r\n\r\n" GET "\r\n", "404 close"},
    {GET "connection: x, CLOSE ,y\r\n\r\n" GET "\r\n", "404 close"},
    {PUT "\r\n" GET "\r\nGET\r\n" GET "\r\n", "201, 200 , 400 close"},
    {"GET /key HTTP/1.0\r\n\r\n" GET "\r\n", "404 close"},
    {"GET /key HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n" GET "\r\n",
     "404 keep-alive, 404"},

    /* Bodies that break off */
    {PUT LENGTH("3") "\r\n12", ""},
    {CHUNKED_PUT CHUNK, ""},
    {CHUNKED_PUT CHUNK "0\r\n", ""},
};

/* TCP may cut a request anywhere, so each one is also sent byte by byte. */
TEST_CASE(requests_mean_the_same_in_one_piece_or_many) {
    int port = node_run("")->port;

    for (size_t i = 0; i < COUNT(conversations); i++) {
        const char *requests = conversations[i].requests;

        expect_responses(port, requests, MIB, conversations[i].responses);
        expect_responses(port, requests, 1, conversations[i].responses);
    }
}

/* Send a text, and expect the next response to begin in this way. */
static void expect_head(FILE *connection, const char *sent, const char *head) {
    assert_true(http_print(connection, sent));
    struct response response = http_receive(connection, true);
    EXPECT(strncmp(response.head, head, strlen(head)) == 0,
           "expected %s, but got:\n%s", head, response.head);
}

/* A body after any of these responses would spoil the next status line. */
TEST_CASE(responses_have_reason_phrases_and_no_stray_bodies) {
    FILE *c = http_connect(node_run("")->port);

    expect_head(c, GET "\r\n", "HTTP/1.1 404 Not Found\r\n");
    expect_head(c, PUT LENGTH("1") "\r\n1", "HTTP/1.1 201 Created\r\n");
    expect_head(c, PUT LENGTH("1") "\r\n2", "HTTP/1.1 204 No Content\r\n");
    expect_head(c, GET "If-None-Match: *\r\n\r\n",
                "HTTP/1.1 304 Not Modified\r\n");
    expect_head(c, "HEAD /key" VERSION "\r\n", "HTTP/1.1 200 OK\r\n");
    expect_head(c, "HEAD /?list" VERSION "\r\n", "HTTP/1.1 200 OK\r\n");
    expect_head(c, "HEAD /_metrics" VERSION "\r\n", "HTTP/1.1 200 OK\r\n");
    expect_head(c, "HEAD /key" VERSION "If-Match: \"x\"\r\n\r\n",
                "HTTP/1.1 412 Precondition Failed\r\n");
    expect_head(c, "HEAD /key" VERSION "X : y\r\n\r\n",
                "HTTP/1.1 400 Bad Request\r\n");
    assert_int_equal(fgetc(c), EOF);
    assert_true(feof(c));
}

TEST_CASE(only_an_acceptable_request_gets_100_continue) {
    int port = node_run("")->port;
    FILE *c = http_connect(port);

    expect_head(c, PUT CONTINUE LENGTH("1") "\r\n",
                "HTTP/1.1 100 Continue\r\n");
    expect_head(c, "1", "HTTP/1.1 201");
    expect_head(c, PUT CONTINUE LENGTH("16777217") "\r\n", "HTTP/1.1 413");

    /* HTTP/1.0 has no interim responses, and waits for the connection's end. */
    c = http_connect(port);
    expect_head(c, "PUT /key HTTP/1.0\r\n" CONTINUE LENGTH("1") "\r\n1",
                "HTTP/1.1 204");
    assert_string_equal(responses_receive(c), "");
}
