/*
 * Table-driven tests of the HTTP protocol, against `shared_node`.
 *
 * An exchange is a request and the response that it must get. A pipeline is a
 * series of exchanges whose requests are sent on one connection, without
 * waiting for the responses:
 *
 *   CHECK_PIPELINE({
 *       {"PUT /{key}", .content = "1", .status = 201},
 *       {"GET /{key}", .status = 200, .body = "1"},
 *   });
 *
 * TCP may split a stream anywhere, and a parser must not depend on where. So
 * each pipeline is delivered many times: in one write, one byte at a time, and
 * in two writes that are split at every possible offset. The responses must be
 * the same each time. Finally, randomly corrupted copies of the pipeline are
 * sent, which may get any response but must not crash the node.
 *
 * A sentinel request follows each pipeline. The server can only respond to it
 * correctly if it agrees with the test on where the last request ended.
 *
 * Requests may contain these placeholders:
 *
 *   {key}   a random key of 8 bytes, different in every delivery
 *   {9*x}   the character x, repeated 9 times
 *   {nul}   a NUL byte
 */

#ifndef TEST_PIPELINE_H
#define TEST_PIPELINE_H

#include "api.h"

/* The status of a request that must not get a response, either because it is
 * incomplete or because the server has closed the connection. */
enum { NO_RESPONSE = -1 };

struct exchange {
    /* The request. The version, Host and Content-Length are added for you. */
    const char *request; /* The method and the target, such as "GET /". */
    const char *headers; /* Complete lines that end in "\r\n", or NULL. */
    const char *content; /* The request body, or NULL. */
    const char *raw;     /* The exact bytes, instead of the fields above. */

    /* The response. Strings that are NULL are not checked. */
    int status;
    const char *body;
    const char *header;    /* "Name: prefix of the value". */
    const char *no_header; /* The name of a header that must be absent. */

    /* The response must close the connection. If this is false, only a response
     * that rejects the request may close it, which ends the pipeline early. */
    bool closes;

    /* The server may instead return this status and close the connection. It is
     * free to reject rarely used syntax, but must never misinterpret it. */
    int or_status;
};

/* Fragments for raw requests. Each leaves room for more headers. */
#define VERSION_AND_HOST " HTTP/1.1\r\nHost: h\r\n"
#define RAW_GET          "GET /{key}" VERSION_AND_HOST
#define RAW_PUT          "PUT /{key}" VERSION_AND_HOST

#define SENTINEL_KEY   "/sentinel"
#define SENTINEL_VALUE "end of the pipeline"
#define SENTINEL_REQUEST \
    "GET " SENTINEL_KEY VERSION_AND_HOST "Connection: close\r\n\r\n"

enum {
    PIPELINE_KEY_BYTES = 8,
    MAX_PIPELINE_TEMPLATE = 2000, /* Before the placeholders are expanded. */
    MAX_PIPELINE_BYTES = 20000,   /* Afterwards, including the sentinel. */
    MAX_DELIVERIES = 64,          /* Connections that are open at a time. */
    MAX_HEADER_VALUE = 300
};

struct pipeline {
    const struct exchange *exchanges;
    size_t exchange_count;
    char template[MAX_PIPELINE_TEMPLATE]; /* All requests, concatenated. */
    size_t len; /* Their length after expansion, without the sentinel. */
};

/* One transmission of a pipeline, on a connection of its own. */
struct delivery {
    const struct pipeline *pipeline;
    struct client client;
    char bytes[MAX_PIPELINE_BYTES];
    size_t len, sent;
    size_t first_write_bytes, later_write_bytes;
};

static struct {
    bool is_initialized;
    struct client probe; /* See pipeline_wait_for_server(). */
    struct delivery deliveries[MAX_DELIVERIES];
} pipeline_state;

/* ---- Building requests */

static inline void pipeline_append(struct pipeline *p, const char *text) {
    check(strlen(p->template) + strlen(text) < sizeof p->template,
          "the pipeline is too long: %s", p->template);
    strcat(p->template, text);
}

static inline void pipeline_append_request(struct pipeline *p,
                                           const struct exchange *e) {
    char length[MAX_HEADER_VALUE];

    if (e->raw != NULL) {
        pipeline_append(p, e->raw);
        return;
    }
    pipeline_append(p, e->request);
    pipeline_append(p, VERSION_AND_HOST);
    if (e->headers != NULL)
        pipeline_append(p, e->headers);
    if (e->content == NULL) {
        pipeline_append(p, "\r\n");
        return;
    }
    snprintf(length, sizeof length, "Content-Length: %zu\r\n\r\n",
             strlen(e->content));
    pipeline_append(p, length);
    pipeline_append(p, e->content);
}

static inline bool text_has_prefix(const char *text, const char *prefix) {
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

/* Expand the placeholders in `template` into `out`, which has room for
 * MAX_PIPELINE_BYTES, and return the length of the result. */
static inline size_t template_expand(const char *template, char *out) {
    const size_t limit = MAX_PIPELINE_BYTES - sizeof SENTINEL_REQUEST;
    char key[PIPELINE_KEY_BYTES];
    size_t len = 0;

    /* Random keys do not collide, even when they are corrupted. */
    for (size_t i = 0; i < PIPELINE_KEY_BYTES; i++) {
        static const char alphabet[] = "0123456789abcdefghijklmnopqrstuvwxyz";
        key[i] = alphabet[random_next(&sandbox.random) % strlen(alphabet)];
    }
    for (const char *p = template; *p != '\0'; p++) {
        check(len + PIPELINE_KEY_BYTES < limit, "too long: %s", template);
        if (*p != '{') {
            out[len++] = *p;
        } else if (text_has_prefix(p, "{key}")) {
            memcpy(out + len, key, PIPELINE_KEY_BYTES);
            len += PIPELINE_KEY_BYTES;
            p = strchr(p, '}');
        } else if (text_has_prefix(p, "{nul}")) {
            out[len++] = '\0';
            p = strchr(p, '}');
        } else if (isdigit((unsigned char)p[1])) {
            char *star;
            size_t count = strtoul(p + 1, &star, 10);
            check(len + count < limit, "too long: %s", template);
            memset(out + len, star[1], count);
            len += count;
            p = strchr(p, '}');
        } else {
            out[len++] = '{';
        }
    }
    return len;
}

/* ---- Checking responses */

/* Like check(), but also print what was sent and what was received. */
#define check_delivery(d, condition, problem)                              \
    check(condition,                                                       \
          "%s\nSent in a write of %zu bytes, then in writes of %zu:\n%s\n" \
          "Received:\n%.*s",                                               \
          problem, (d)->first_write_bytes, (d)->later_write_bytes,         \
          (d)->pipeline->template, (int)(d)->client.input_len,             \
          (d)->client.input)

static inline bool exchange_is_head(const struct exchange *e) {
    return text_has_prefix(e->raw != NULL ? e->raw : e->request, "HEAD ");
}

static inline bool response_has_header(const struct client *c,
                                       const char *name) {
    char value[MAX_HEADER_VALUE];

    return client_header(c, name, value, sizeof value);
}

/* Return true if the response has the header "Name: prefix". */
static inline bool response_matches_header(const struct client *c,
                                           const char *header) {
    const char *colon = strchr(header, ':');
    char name[MAX_HEADER_VALUE], value[MAX_HEADER_VALUE];

    snprintf(name, sizeof name, "%.*s", (int)(colon - header), header);
    if (!client_header(c, name, value, sizeof value))
        return false;
    return text_has_prefix(value, colon + strlen(": "));
}

/* Return true if the response is an error other than a missing key. */
static inline bool response_is_error(const struct client *c) {
    bool is_missing_key = c->status == 404 && c->body_len == 0;

    return c->status >= 400 && !is_missing_key;
}

/* Check the rules that hold for every response. */
static inline void delivery_check_conventions(const struct delivery *d,
                                              bool is_head) {
    const struct client *c = &d->client;
    bool needs_length = c->status != 204 && c->status != 304;
    bool has_length = response_has_header(c, "Content-Length") ||
                      response_has_header(c, "Transfer-Encoding");
    bool needs_allow = c->status == 405;
    char date[MAX_HEADER_VALUE] = "";

    check_delivery(d, has_length == needs_length,
                   "Content-Length is missing or not allowed");
    check_delivery(d, !needs_allow || response_has_header(c, "Allow"),
                   "Allow is missing");
    client_header(c, "Date", date, sizeof date);
    check_delivery(d, strlen(date) == strlen("Thu, 01 Jan 1970 00:00:00 GMT"),
                   "Date is missing or malformed");
    if (is_head || !response_is_error(c))
        return;
    check_delivery(d, response_matches_header(c, "Content-Type: text/plain"),
                   "an error must be plain text");
    check_delivery(d, text_is_one_line(c->body), "an error must be one line");
}

static inline void delivery_parse_response(struct delivery *d, bool is_head) {
    enum response_parse_result result =
        client_parse_response(&d->client, is_head);

    check_delivery(d, result == RESPONSE_COMPLETE,
                   "a response is missing or malformed");
}

/* Consume the response to one request and compare it with the exchange. */
static inline void delivery_check_exchange(struct delivery *d,
                                           const struct exchange *e) {
    const struct client *c = &d->client;
    bool is_head = exchange_is_head(e);
    bool expects_success = e->status / 100 == 2;

    /* "100 Continue" may only precede a successful response. */
    delivery_parse_response(d, is_head);
    if (c->status == 100 && expects_success)
        delivery_parse_response(d, is_head);
    delivery_check_conventions(d, is_head);
    if (c->status == e->or_status && c->will_close)
        return;

    check_delivery(d, c->status == e->status, "wrong status");
    if (e->body != NULL) {
        bool is_equal =
            c->body_len == strlen(e->body) && strcmp(c->body, e->body) == 0;
        check_delivery(d, is_equal, "wrong body");
    }
    if (e->header != NULL)
        check_delivery(d, response_matches_header(c, e->header), e->header);
    if (e->no_header != NULL)
        check_delivery(d, !response_has_header(c, e->no_header), e->no_header);

    /* 412 and 416 are ordinary results of valid requests. */
    bool is_rejection =
        response_is_error(c) && c->status != 412 && c->status != 416;
    if (e->closes)
        check_delivery(d, c->will_close, "the connection must be closed");
    else if (!is_rejection)
        check_delivery(d, !c->will_close, "the connection must stay open");
}

/* Check the response to each request. Return true if the connection is still
 * usable afterwards, so that the sentinel must get a response too. */
static inline bool delivery_check_exchanges(struct delivery *d) {
    for (size_t i = 0; i < d->pipeline->exchange_count; i++) {
        const struct exchange *e = &d->pipeline->exchanges[i];

        if (e->status == NO_RESPONSE)
            return false;
        delivery_check_exchange(d, e);
        if (d->client.will_close)
            return false;
    }
    return true;
}

/* Receive until the server closes the connection. Return false on a timeout. */
static inline bool client_receive_all(struct client *c) {
    int result;

    do {
        result = client_receive(c);
    } while (result > 0);
    return result == 0 || errno == ECONNRESET;
}

static inline void delivery_check(struct delivery *d) {
    struct client *c = &d->client;
    bool is_closed = client_receive_all(c);

    check_delivery(d, is_closed, "the server did not close the connection");
    bool is_usable = delivery_check_exchanges(d);
    if (is_usable) {
        delivery_parse_response(d, false);
        check_delivery(d, strcmp(c->body, SENTINEL_VALUE) == 0,
                       "wrong response to the sentinel");
    }
    check_delivery(d, !client_has_input(c), "too many responses");
    client_disconnect(c);
}

/* ---- Delivering pipelines */

/* Wait until the server has read everything that was sent so far, so that the
 * next write arrives separately. An iteration of its event loop reads from all
 * connections before it responds on any, so one round trip is enough. */
static inline void pipeline_wait_for_server(void) {
    expect_get(&pipeline_state.probe, "/_health", 200);
}

static inline void delivery_start(struct delivery *d, const struct pipeline *p,
                                  size_t first_write_bytes,
                                  size_t later_write_bytes) {
    d->pipeline = p;
    d->len = template_expand(p->template, d->bytes);
    memcpy(d->bytes + d->len, SENTINEL_REQUEST, strlen(SENTINEL_REQUEST));
    d->len += strlen(SENTINEL_REQUEST);
    d->sent = 0;
    d->first_write_bytes = first_write_bytes;
    d->later_write_bytes = later_write_bytes;

    bool is_connected = client_connect(&d->client);
    check(is_connected, "cannot connect: %s", strerror(errno));
}

/* Make the next write, and shut down our side after the last one. */
static inline void delivery_write(struct delivery *d) {
    size_t len = d->sent == 0 ? d->first_write_bytes : d->later_write_bytes;

    if (len > d->len - d->sent)
        len = d->len - d->sent;

    /* Sending fails if the server has already closed the connection. */
    bool is_sent = client_send(&d->client, d->bytes + d->sent, len);
    d->sent = is_sent ? d->sent + len : d->len;
    if (d->sent == d->len)
        shutdown(d->client.fd, SHUT_WR);
}

/* Complete and check `count` deliveries, which advance in lockstep. */
static inline void deliveries_run(struct delivery *deliveries, size_t count) {
    size_t unfinished = count;

    /* The server accepts connections in order. Once it responds on a new one,
     * it has accepted all those of the deliveries. */
    client_disconnect(&pipeline_state.probe);
    while (unfinished > 0) {
        pipeline_wait_for_server();
        for (size_t i = 0; i < count; i++) {
            struct delivery *d = &deliveries[i];

            if (d->sent == d->len)
                continue;
            delivery_write(d);
            if (d->sent == d->len)
                unfinished--;
        }
    }
    for (size_t i = 0; i < count; i++)
        delivery_check(&deliveries[i]);
}

static inline void pipeline_deliver_in_writes_of(const struct pipeline *p,
                                                 size_t write_bytes) {
    struct delivery *d = &pipeline_state.deliveries[0];

    delivery_start(d, p, write_bytes, write_bytes);
    deliveries_run(d, 1);
}

/* Deliver a pipeline in two writes, once for each offset at which it can be
 * split. For a long pipeline, a sample of the offsets has to do. */
static inline void pipeline_deliver_split(const struct pipeline *p) {
    enum { LONG_PIPELINE_BYTES = 700, SAMPLES = 60 };
    struct delivery *deliveries = pipeline_state.deliveries;
    size_t step = p->len <= LONG_PIPELINE_BYTES ? 1 : p->len / SAMPLES;
    size_t count = 0;

    for (size_t offset = 1; offset < p->len; offset += step) {
        if (count == MAX_DELIVERIES) {
            deliveries_run(deliveries, count);
            count = 0;
        }
        delivery_start(&deliveries[count++], p, offset, MAX_PIPELINE_BYTES);
    }
    deliveries_run(deliveries, count);
}

/* Replace one byte at random, and copy two short runs to random offsets. */
static inline void bytes_corrupt(char *bytes, size_t len) {
    enum { RUNS = 2, MAX_RUN_BYTES = 12 };
    uint64_t *random = &sandbox.random;
    size_t offset = random_next(random) % len;

    bytes[offset] = (char)random_next(random);
    for (int i = 0; i < RUNS; i++) {
        size_t from = random_next(random) % len;
        size_t to = random_next(random) % len;
        size_t run_bytes = random_next(random) % MAX_RUN_BYTES;

        if (from + run_bytes < len && to + run_bytes < len)
            memmove(bytes + to, bytes + from, run_bytes);
    }
}

/* Send a corrupted copy of a pipeline. It has no sentinel, because corruption
 * could turn that request into one that overwrites the sentinel's value. */
static inline void pipeline_deliver_corrupted(const struct pipeline *p) {
    struct client *c = &pipeline_state.deliveries[0].client;
    char bytes[MAX_PIPELINE_BYTES];
    size_t len = template_expand(p->template, bytes);

    bytes_corrupt(bytes, len);
    bool is_connected = client_connect(c);
    check(is_connected, "cannot connect: %s", strerror(errno));
    client_send(c, bytes, len);
    shutdown(c->fd, SHUT_WR);
    client_receive_all(c);

    bool is_http = c->input_len == 0 || text_has_prefix(c->input, "HTTP/1.1 ");
    check(is_http, "the response to this is not HTTP:\n%.*s", (int)len, bytes);
    int status =
        client_request_text(&pipeline_state.probe, "GET", "/_health", NULL);
    check(status == 200, "the node failed after this:\n%.*s", (int)len, bytes);
    client_disconnect(c);
}

static inline void pipeline_state_init(void) {
    pipeline_state.probe = client_make(shared_node->port);
    for (size_t i = 0; i < MAX_DELIVERIES; i++)
        pipeline_state.deliveries[i].client = client_make(shared_node->port);
    expect_put(&pipeline_state.probe, SENTINEL_KEY, SENTINEL_VALUE, 201);
    pipeline_state.is_initialized = true;
}

static inline void check_pipeline(const struct exchange *exchanges,
                                  size_t count) {
    enum { MAX_WRITES = 500, CORRUPTED_COPIES = 24 };
    struct pipeline p = {.exchanges = exchanges, .exchange_count = count};
    char expanded[MAX_PIPELINE_BYTES];

    if (!pipeline_state.is_initialized)
        pipeline_state_init();
    for (size_t i = 0; i < count; i++)
        pipeline_append_request(&p, &exchanges[i]);
    p.len = template_expand(p.template, expanded);

    /* The small writes have a single byte, unless the pipeline is long. */
    size_t small_write_bytes = p.len / MAX_WRITES + 1;
    pipeline_deliver_in_writes_of(&p, MAX_PIPELINE_BYTES);
    pipeline_deliver_in_writes_of(&p, small_write_bytes);
    pipeline_deliver_split(&p);
    for (int i = 0; i < CORRUPTED_COPIES; i++)
        pipeline_deliver_corrupted(&p);
}

/* Check a pipeline. The argument initializes an array of struct exchange. */
#define CHECK_PIPELINE(...)                                \
    do {                                                   \
        const struct exchange exchanges_[] = __VA_ARGS__;  \
        check_pipeline(exchanges_, ARRAY_LEN(exchanges_)); \
    } while (0)

/* Check a pipeline of one exchange. The arguments are the exchange's fields. */
#define CHECK_EXCHANGE(...) CHECK_PIPELINE({{__VA_ARGS__}})

/* Check that a request is rejected and that nothing after it is processed. A
 * request that two servers could interpret differently must be treated this
 * way, or it could smuggle a second request past a proxy. The status may be 501
 * instead of 400, which is the proper one for an unknown transfer coding. */
static inline void check_malformed(const char *raw) {
    CHECK_EXCHANGE(.raw = raw, .status = 400, .closes = true, .or_status = 501);
}

#endif
