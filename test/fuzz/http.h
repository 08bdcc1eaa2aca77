/*
 * http.h - A client sends the input to a standalone node.
 *
 * The first byte of the input says how many bytes arrive at a time, or is 0 if
 * they all arrive at once.
 */

#define HTTP_FLAGS "-partitions 2 -maxValue 1K -allowOrigin http://a"

#define TEN_BYTES   "0123456789"
#define FIFTY_BYTES TEN_BYTES TEN_BYTES TEN_BYTES TEN_BYTES TEN_BYTES
#define HOST_LINE   " HTTP/1.1\r\nHost: a\r\n"
#define FIRST_ETAG  "\"0000001600000001\""

static void http_send_input(struct slice input) {
    size_t piece_len = input.len;

    if (input.len == 0)
        return;
    if (input.data[0] != 0)
        piece_len = input.data[0];
    input = slice_skip(input, 1);
    start_node(HTTP_FLAGS);
    run_ticks(3);

    int client = accept_connection(CONN_CLIENT);
    while (input.len > 0 && find_connection(client) != NULL) {
        deliver(client, take(&input, piece_len));
        run_ticks(1);
    }
    deliver_end(client);

    /* No step of a client takes more than a tick, or less than a byte. */
    for (unsigned i = 0; find_connection(client) != NULL; i++) {
        if (i == HEADERS_MAX)
            fuzz_fail("the server never finishes with the client");
        run_ticks(1);
    }
}

static void http_fuzz(struct slice input) {
    run_process(http_send_input, input);
}

static void http_add_seed(const char *samples) {
    static const uint8_t piece_lens[] = {0, 7};

    for (size_t i = 0; i < ARRAY_LENGTH(piece_lens); i++) {
        struct buf seed = {0};

        buf_add(&seed, &piece_lens[i], 1);
        buf_add_text(&seed, samples);
        add_seed(&seed);
    }
}

static void http_add_seeds(struct slice unused) {
    (void)unused;
    http_add_seed("PUT /k" HOST_LINE "Content-Type: a/b\r\n"
                  "TTL: 1\r\nContent-Length: 5\r\n\r\nhello"
                  "GET /k?stale" HOST_LINE "Range: bytes=1-2\r\n"
                  "If-Range: " FIRST_ETAG "\r\n\r\n"
                  "HEAD /k" HOST_LINE "If-None-Match: W/" FIRST_ETAG "\r\n\r\n"
                  "DELETE /k" HOST_LINE "If-Match: \"0\", *\r\n\r\n");
    http_add_seed("POST /a/../%6b" HOST_LINE "Expect: 100-continue\r\n"
                  "Transfer-Encoding: chunked\r\n\r\n"
                  "32;a=b\r\n" FIFTY_BYTES "\r\n"
                  "64\r\n" FIFTY_BYTES FIFTY_BYTES "\r\n0\r\nA: b\r\n\r\n"
                  "GET /k" HOST_LINE "Range: bytes=-60\r\n\r\n");
    http_add_seed("PUT /a" HOST_LINE "\r\nPUT //./%ff" HOST_LINE "\r\n"
                  "GET /?list&limit=1&prefix=" HOST_LINE "\r\n"
                  "GET /?list HTTP/1.0\r\n\r\n");
    http_add_seed("OPTIONS /k" HOST_LINE "Origin: http://a\r\n"
                  "Access-Control-Request-Method: PUT\r\n"
                  "Access-Control-Request-Headers: if-match\r\n\r\n"
                  "PUT /k" HOST_LINE "Origin: http://b\r\n\r\n");
    http_add_seed("GET /_nodes/k HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
                  "DELETE /_nodes/delete/node1?force" HOST_LINE
                  "Authorization: Bearer x\r\n\r\n"
                  "DELETE /_etcd?force" HOST_LINE "\r\n");
    for (size_t i = 0; i < ARRAY_LENGTH(page_table); i++) {
        struct buf request = {0};

        buf_printf(&request, "GET %s" HOST_LINE "\r\n", page_table[i].path);
        http_add_seed((const char *)request.data);
    }
}
