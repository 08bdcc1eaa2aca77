/*
 * Uploads and downloads of values that are too large to keep in memory.
 *
 * A value is a window into an endlessly repeating random pattern. Its key and
 * its revision select where the window starts. An upload sends straight from
 * the pattern, and a download is compared with it as the bytes arrive.
 *
 * Each transfer runs in a thread of its own. A test can hold a transfer at any
 * offset, for example to kill a node while the transfer is under way.
 */

#ifndef TEST_TRANSFER_H
#define TEST_TRANSFER_H

#include <limits.h>
#include <pthread.h>
#include <sys/resource.h>

#include "harness.h"

enum {
    /* A prime, so that the chunks of a value all differ. */
    PATTERN_PERIOD = 1000003,

    /* The most to send at once, which is also the size of an HTTP chunk. */
    TRANSFER_STEP_BYTES = 300000,

    MAX_TRANSFERS = 130,
    TRANSFER_TIMEOUT_MS = 6 * TIMEOUT_MS
};

/* One period, and enough of the next that a step never has to wrap around. */
static char pattern[PATTERN_PERIOD + TRANSFER_STEP_BYTES];

struct transfer_options {
    const struct server *node;
    int key;             /* The path is /large/KEY. */
    int revision;        /* Each revision of a key has different bytes. */
    long offset;         /* For a range: where it starts in the value. */
    long size;           /* The number of bytes to send or to expect. */
    const char *headers; /* Complete lines that end in "\r\n", or NULL. */
    bool is_chunked;     /* Upload with chunked transfer coding. */
    long hold_at;        /* If not 0, wait after this many bytes. */
};

struct transfer {
    struct transfer_options options;
    const char *method;
    struct client client;

    /* These fields are shared between the transfer's thread and the test. */
    _Atomic long allowed_bytes; /* The thread waits when it gets this far. */
    _Atomic long done_bytes;    /* Sent, or received and found correct. */
    _Atomic bool is_corrupt;    /* A wrong length or wrong bytes arrived. */
    _Atomic bool has_ended;
};

/* The transfers that were started since the last transfers_teardown(). */
static struct transfer transfers[MAX_TRANSFERS];
static int transfer_count;

/* Call this once, before the first transfer. */
static inline void pattern_init(void) {
    for (size_t i = 0; i < PATTERN_PERIOD; i++)
        pattern[i] = (char)random_next(&sandbox.random);
    memcpy(pattern + PATTERN_PERIOD, pattern, TRANSFER_STEP_BYTES);
}

/* ---- The transfer's thread */

/* Return the next bytes that a transfer must send or receive. */
static inline const char *transfer_next_bytes(const struct transfer *t) {
    enum { KEY_STRIDE = 7919, REVISION_STRIDE = 104729 }; /* Both are prime. */
    const struct transfer_options *o = &t->options;
    long start =
        (long)o->key * KEY_STRIDE + (long)o->revision * REVISION_STRIDE;

    return pattern + (start + o->offset + t->done_bytes) % PATTERN_PERIOD;
}

/* Wait until a transfer may continue. Return the length of its next step. */
static inline size_t transfer_wait_for_step(const struct transfer *t) {
    while (t->allowed_bytes <= t->done_bytes)
        sleep_ms(1);

    long end = t->done_bytes + TRANSFER_STEP_BYTES;
    long allowed_bytes = t->allowed_bytes;
    if (end > allowed_bytes)
        end = allowed_bytes;
    if (end > t->options.size)
        end = t->options.size;
    return (size_t)(end - t->done_bytes);
}

static inline bool client_send_http_chunk(struct client *c, const char *bytes,
                                          size_t len) {
    char size_line[32];

    snprintf(size_line, sizeof size_line, "%zx\r\n", len);
    if (!client_send(c, size_line, strlen(size_line)))
        return false;
    if (!client_send(c, bytes, len))
        return false;
    return client_send(c, "\r\n", strlen("\r\n"));
}

/* Send the value, or as much of it as the server accepts. */
static inline void transfer_send_body(struct transfer *t) {
    while (t->done_bytes < t->options.size) {
        size_t len = transfer_wait_for_step(t);
        const char *bytes = transfer_next_bytes(t);
        bool is_sent;

        if (t->options.is_chunked)
            is_sent = client_send_http_chunk(&t->client, bytes, len);
        else
            is_sent = client_send(&t->client, bytes, len);
        if (!is_sent)
            return;
        t->done_bytes += (long)len;
    }
    if (t->options.is_chunked)
        client_send_http_chunk(&t->client, "", 0);
}

/* Receive and verify the value, or as much of it as the server sends. */
static inline void transfer_receive_body(struct transfer *t) {
    struct client *c = &t->client;

    while (t->done_bytes < t->options.size) {
        if (!client_has_input(c)) {
            int received = client_receive(c);
            if (received <= 0)
                return;
        }
        size_t len = transfer_wait_for_step(t);
        if (len > c->input_len - c->input_offset)
            len = c->input_len - c->input_offset;
        if (memcmp(c->input + c->input_offset, transfer_next_bytes(t), len) !=
            0) {
            t->is_corrupt = true;
            return;
        }
        c->input_offset += len;
        t->done_bytes += (long)len;
    }
}

/* Connect, and send the request line and the headers. `framing` is the header
 * that describes the body, or "". Return false on error. */
static inline bool transfer_send_headers(struct transfer *t,
                                         const char *framing) {
    const char *headers = t->options.headers != NULL ? t->options.headers : "";
    char request[MAX_COMMAND];

    snprintf(request, sizeof request,
             "%s /large/%d HTTP/1.1\r\nHost: h\r\n%s%s\r\n", t->method,
             t->options.key, framing, headers);
    if (!client_connect(&t->client))
        return false;
    return client_send(&t->client, request, strlen(request));
}

static inline void transfer_upload(struct transfer *t) {
    char framing[64] = "Transfer-Encoding: chunked\r\n";

    if (!t->options.is_chunked)
        snprintf(framing, sizeof framing, "Content-Length: %ld\r\n",
                 t->options.size);
    if (!transfer_send_headers(t, framing))
        return;
    transfer_send_body(t);
    client_read_response(&t->client, false);
}

static inline void transfer_download(struct transfer *t) {
    char length[32] = "-1";

    if (!transfer_send_headers(t, ""))
        return;

    /* Read only the headers, as if the request had been HEAD. */
    int status = client_read_response(&t->client, true);
    if (status / 100 == 2) {
        client_header(&t->client, "Content-Length", length, sizeof length);
        t->is_corrupt = strtol(length, NULL, 10) != t->options.size;
    }
    if (!t->is_corrupt)
        transfer_receive_body(t);
}

static inline void *transfer_main(void *argument) {
    enum { LOWEST_PRIORITY = 19 };
    struct transfer *t = argument;

    /* Leave the CPUs to the nodes. On Linux this affects only this thread. */
    setpriority(PRIO_PROCESS, 0, LOWEST_PRIORITY);
    if (strcmp(t->method, "PUT") == 0)
        transfer_upload(t);
    else
        transfer_download(t);
    t->has_ended = true;
    return NULL;
}

/* ---- Controlling transfers from the test */

/* Let a transfer continue up to `offset`, and wait until it is there. */
static inline void transfer_advance_to(struct transfer *t, long offset) {
    t->allowed_bytes = offset;
    wait_until(t->done_bytes == offset, TIMEOUT_MS,
               "%s /large/%d stopped after %ld of %ld bytes", t->method,
               t->options.key, (long)t->done_bytes, offset);
}

/* Start a transfer. If `hold_at` is set, wait until it has got that far. */
static inline struct transfer *transfer_start(const char *method,
                                              struct transfer_options options) {
    pthread_t thread;

    check(transfer_count < MAX_TRANSFERS, "too many transfers");
    struct transfer *t = &transfers[transfer_count];
    *t = (struct transfer){.options = options,
                           .method = method,
                           .client = client_make(options.node->port)};
    t->allowed_bytes = options.hold_at > 0 ? options.hold_at : LONG_MAX;
    int error = pthread_create(&thread, NULL, transfer_main, t);
    check(error == 0, "cannot create a thread: %s", strerror(error));
    pthread_detach(thread);
    transfer_count++;
    if (options.hold_at > 0)
        transfer_advance_to(t, options.hold_at);
    return t;
}

/* The arguments of these macros initialize a struct transfer_options. */
#define START_UPLOAD(...) \
    transfer_start("PUT", (struct transfer_options){__VA_ARGS__})
#define START_DOWNLOAD(...) \
    transfer_start("GET", (struct transfer_options){__VA_ARGS__})

/* Let a transfer run until it ends, whether or not it succeeds. */
static inline void transfer_wait(struct transfer *t) {
    t->allowed_bytes = LONG_MAX;
    wait_until(t->has_ended, TRANSFER_TIMEOUT_MS,
               "%s /large/%d stalled after %ld bytes", t->method,
               t->options.key, (long)t->done_bytes);
}

/* Let a transfer run until it ends, and check its status. Unless that status is
 * an error, check that every byte was transferred correctly. */
static inline void transfer_finish(struct transfer *t, int expected_status) {
    const struct transfer_options *o = &t->options;

    transfer_wait(t);
    check(t->client.status == expected_status,
          "%s /large/%d on %s: expected status %d, got %d", t->method, o->key,
          o->node->name, expected_status, t->client.status);
    check(!t->is_corrupt, "%s /large/%d on %s: wrong data after %ld bytes",
          t->method, o->key, o->node->name, (long)t->done_bytes);
    if (expected_status < 400)
        check(t->done_bytes == o->size,
              "%s /large/%d on %s: ended after %ld of %ld bytes", t->method,
              o->key, o->node->name, (long)t->done_bytes, o->size);
}

/* Break a transfer's connection and wait until its thread has ended. */
static inline void transfer_abort(struct transfer *t) {
    shutdown(t->client.fd, SHUT_RDWR);
    transfer_wait(t);
}

static inline bool transfers_have_ended(void) {
    for (int i = 0; i < transfer_count; i++) {
        if (!transfers[i].has_ended)
            return false;
    }
    return true;
}

/* A cmocka teardown function. Discard all transfers, and abort those that a
 * failed test has left running. */
static inline int transfers_teardown(void **state) {
    (void)state;
    while (transfer_count > 0) {
        struct transfer *t = &transfers[transfer_count - 1];

        transfer_abort(t);
        client_free(&t->client);
        transfer_count--;
    }
    return 0;
}

#endif
