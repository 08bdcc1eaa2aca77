/*
 * A blocking HTTP/1.1 client for servers on a loopback address.
 *
 * Most tests only need client_request() and client_request_text(). Tests of the
 * protocol itself send raw bytes with client_send() and then call
 * client_read_response(). Except for list_keys(), nothing here fails a
 * test, so any thread may use a client of its own.
 */

#ifndef TEST_CLIENT_H
#define TEST_CLIENT_H

#include <arpa/inet.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/time.h>

#include "check.h"
#include "util.h"

/* Returned in place of an HTTP status when there is no response. */
enum {
    RESPONSE_CLOSED = 0, /* The server closed the connection instead. */
    RESPONSE_FAILED = -1 /* An I/O error, a timeout or a malformed response. */
};

enum response_parse_result {
    RESPONSE_MALFORMED = -1,
    RESPONSE_INCOMPLETE = 0,
    RESPONSE_COMPLETE = 1
};

struct client {
    int fd; /* -1 while disconnected. */
    int port;
    long timeout_ms; /* For each send or receive; read when connecting. */

    /* Received bytes. Those before input_offset have been consumed. */
    char *input;
    size_t input_offset, input_len, input_capacity;

    /* The latest response. Both strings are NUL-terminated. */
    int status;
    bool will_close; /* It had the header "Connection: close". */
    char *headers;   /* The status line and the headers. */
    char *body;
    size_t body_len;
};

static inline struct sockaddr_in loopback_address(int port) {
    return (struct sockaddr_in){.sin_family = AF_INET,
                                .sin_port = htons((uint16_t)port),
                                .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

/* The address that all clients connect to. */
static char client_host[INET_ADDRSTRLEN] = "127.0.0.1";

/* Switch to a loopback address that no other test program uses, because it is
 * derived from our process id. Nodes must then get it as their -host. */
static inline void client_use_private_host(void) {
    enum { FIRST_HOST = 0x7f800000 }; /* This is 127.128.0.0. */
    struct in_addr address = {htonl(FIRST_HOST + (uint32_t)getpid())};

    inet_ntop(AF_INET, &address, client_host, sizeof client_host);
}

/* Return a client that connects when it makes its first request. */
static inline struct client client_make(int port) {
    return (struct client){.fd = -1,
                           .port = port,
                           .timeout_ms = TIMEOUT_MS,
                           .status = RESPONSE_FAILED};
}

/* Close the connection, but keep the latest response. */
static inline void client_disconnect(struct client *c) {
    if (c->fd >= 0)
        close(c->fd);
    c->fd = -1;
    c->input_offset = 0;
    c->input_len = 0;
}

/* Close the connection and free the buffers. The client can be used again. */
static inline void client_free(struct client *c) {
    client_disconnect(c);
    free(c->input);
    free(c->headers);
    free(c->body);
    *c = client_make(c->port);
}

/* Open a new connection in place of the current one. Return false on error. */
static inline bool client_connect(struct client *c) {
    struct sockaddr_in address = loopback_address(c->port);
    struct timeval timeout = {.tv_sec = c->timeout_ms / 1000,
                              .tv_usec = c->timeout_ms % 1000 * 1000};
    int enable = 1;

    inet_pton(AF_INET, client_host, &address.sin_addr);
    client_disconnect(c);
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (c->fd < 0)
        return false;
    setsockopt(c->fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    setsockopt(c->fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &enable, sizeof enable);
    if (connect(c->fd, (struct sockaddr *)&address, sizeof address) < 0) {
        client_disconnect(c);
        return false;
    }
    return true;
}

/* Send all `len` bytes. Return false if the connection fails first. */
static inline bool client_send(struct client *c, const void *bytes,
                               size_t len) {
    const char *next = bytes;

    while (len > 0) {
        ssize_t sent = send(c->fd, next, len, MSG_NOSIGNAL);
        if (sent <= 0)
            return false;
        next += sent;
        len -= (size_t)sent;
    }
    return true;
}

static inline bool client_has_input(const struct client *c) {
    return c->input_offset < c->input_len;
}

/* Call recv() once and append the result to the input. Return 1 if bytes
 * arrived, 0 at the end of the stream, or -1 after an error or a timeout. */
static inline int client_receive(struct client *c) {
    if (!client_has_input(c)) {
        c->input_offset = 0;
        c->input_len = 0;
    }
    if (c->input_capacity - c->input_len < READ_BYTES) {
        c->input_capacity = 2 * c->input_capacity + READ_BYTES;
        c->input = realloc_or_abort(c->input, c->input_capacity);
    }
    ssize_t received = recv(c->fd, c->input + c->input_len,
                            c->input_capacity - c->input_len, 0);
    if (received <= 0)
        return (int)received;
    c->input_len += (size_t)received;
    return 1;
}

/* Copy the value of a header of the latest response to `value`, which has room
 * for `size` bytes. Return false if the response has no such header. */
static inline bool client_header(const struct client *c, const char *name,
                                 char *value, size_t size) {
    size_t name_len = strlen(name);

    for (const char *p = strchr(c->headers, '\n'); p != NULL;
         p = strchr(p + 1, '\n')) {
        const char *line = p + 1;
        if (strncasecmp(line, name, name_len) != 0 || line[name_len] != ':')
            continue;
        const char *start = line + name_len + 1;
        start += strspn(start, " \t");
        snprintf(value, size, "%.*s", (int)strcspn(start, "\r"), start);
        return true;
    }
    return false;
}

/* Return the length of the status line and headers at the start of the
 * unconsumed input, including the blank line, or 0 if they are incomplete. */
static inline size_t client_headers_len(const struct client *c) {
    static const char terminator[] = "\r\n\r\n";
    const size_t len = sizeof terminator - 1;

    for (size_t i = c->input_offset; i + len <= c->input_len; i++) {
        if (memcmp(c->input + i, terminator, len) == 0)
            return i + len - c->input_offset;
    }
    return 0;
}

/* Set `status` and `will_close` from the headers. Return false if they do not
 * begin with a status line. */
static inline bool client_parse_headers(struct client *c) {
    char connection[64] = "";

    if (strncmp(c->headers, "HTTP/1.", strlen("HTTP/1.")) != 0)
        return false;
    if (strlen(c->headers) < strlen("HTTP/1.1 200\r\n"))
        return false;
    c->status = (int)strtol(c->headers + strlen("HTTP/1.1 "), NULL, 10);
    client_header(c, "Connection", connection, sizeof connection);
    c->will_close = strcasecmp(connection, "close") == 0;
    return true;
}

/* Consume a response with a chunked body if the input holds all of it. */
static inline enum response_parse_result
client_parse_chunked(struct client *c, size_t headers_len) {
    const char *next = c->input + c->input_offset + headers_len;
    const char *end = c->input + c->input_len;

    c->body = realloc_or_abort(c->body, (size_t)(end - next) + 1);
    c->body_len = 0;
    for (size_t size = 1; size > 0;) {
        const char *line_end = memchr(next, '\n', (size_t)(end - next));
        if (line_end == NULL)
            return RESPONSE_INCOMPLETE;
        size = (size_t)strtoul(next, NULL, 16);
        const char *data = line_end + 1;
        if ((size_t)(end - data) < size + strlen("\r\n"))
            return RESPONSE_INCOMPLETE;
        if (memcmp(data + size, "\r\n", strlen("\r\n")) != 0)
            return RESPONSE_MALFORMED;
        memcpy(c->body + c->body_len, data, size);
        c->body_len += size;
        next = data + size + strlen("\r\n");
    }
    c->body[c->body_len] = '\0';
    c->input_offset = (size_t)(next - c->input);
    return RESPONSE_COMPLETE;
}

/* Consume one response if the input holds all of it. Set `is_head` if the
 * request was HEAD, because that response has a length but no body. A body that
 * has no Content-Length and is not chunked counts as malformed. */
static inline enum response_parse_result client_parse_response(struct client *c,
                                                               bool is_head) {
    size_t headers_len = client_headers_len(c);
    size_t body_len = 0;

    if (headers_len == 0)
        return RESPONSE_INCOMPLETE;
    const char *start = c->input + c->input_offset;
    string_assign(&c->headers, start, headers_len - strlen("\r\n"));
    if (!client_parse_headers(c))
        return RESPONSE_MALFORMED;

    bool status_has_body =
        c->status >= 200 && c->status != 204 && c->status != 304;
    if (status_has_body && !is_head) {
        char length[64];
        if (strstr(c->headers, "Transfer-Encoding: chunked\r\n") != NULL)
            return client_parse_chunked(c, headers_len);
        if (!client_header(c, "Content-Length", length, sizeof length))
            return RESPONSE_MALFORMED;
        body_len = (size_t)strtoul(length, NULL, 10);
    }
    if (c->input_len - c->input_offset - headers_len < body_len)
        return RESPONSE_INCOMPLETE;

    string_assign(&c->body, start + headers_len, body_len);
    c->body_len = body_len;
    c->input_offset += headers_len + body_len;
    return RESPONSE_COMPLETE;
}

/* Wait for one response. Return its status, RESPONSE_CLOSED or
 * RESPONSE_FAILED. In the last two cases, `status` is RESPONSE_FAILED. */
static inline int client_read_response(struct client *c, bool is_head) {
    for (;;) {
        enum response_parse_result result = client_parse_response(c, is_head);
        if (result == RESPONSE_COMPLETE)
            return c->status;
        c->status = RESPONSE_FAILED;
        if (result == RESPONSE_MALFORMED)
            return RESPONSE_FAILED;

        int received = client_receive(c);
        if (received > 0)
            continue;
        bool is_closed = received == 0 || errno == ECONNRESET;
        if (is_closed && !client_has_input(c))
            return RESPONSE_CLOSED;
        return RESPONSE_FAILED;
    }
}

/* Send a request, connecting first if necessary, and wait for the response.
 * `headers` is NULL or complete lines that end in "\r\n". `body` is NULL for a
 * request without a body. The result is that of client_read_response(). */
static inline int client_request(struct client *c, const char *method,
                                 const char *target, const char *headers,
                                 const void *body, size_t body_len) {
    enum { MAX_HEADERS = 40000 }; /* Enough to exceed the server's limit. */
    char request[MAX_HEADERS];
    char length[64] = "";

    c->status = RESPONSE_FAILED;
    if (c->fd < 0 && !client_connect(c))
        return RESPONSE_FAILED;
    if (body != NULL)
        snprintf(length, sizeof length, "Content-Length: %zu\r\n", body_len);
    int len = snprintf(request, sizeof request,
                       "%s %s HTTP/1.1\r\nHost: h\r\n%s%s\r\n", method, target,
                       headers != NULL ? headers : "", length);
    if (len >= MAX_HEADERS)
        abort();

    /* Read the response even if sending fails, because the server may reject a
     * request and close the connection before it has received the body. */
    bool is_sent = client_send(c, request, (size_t)len);
    if (is_sent && body != NULL)
        client_send(c, body, body_len);
    int status = client_read_response(c, strcmp(method, "HEAD") == 0);
    if (status == RESPONSE_CLOSED || status == RESPONSE_FAILED || c->will_close)
        client_disconnect(c);
    return status;
}

/* Send a request without extra headers, whose body is a string or NULL. */
static inline int client_request_text(struct client *c, const char *method,
                                      const char *target, const char *body) {
    size_t body_len = body != NULL ? strlen(body) : 0;

    return client_request(c, method, target, NULL, body, body_len);
}

/* Send one request on a new connection and return only the status. */
static inline int request_status(int port, const char *method,
                                 const char *target) {
    struct client c = client_make(port);
    int status = client_request_text(&c, method, target, NULL);

    client_free(&c);
    return status;
}

/* The longest URL of a listing, which has a percent-encoded prefix. */
enum { MAX_LIST_TARGET = 4200 };

/* Return the body of the listing "/?list" + `query`. The caller frees it. */
static inline char *list_keys(int port, const char *query) {
    struct client c = client_make(port);
    char target[MAX_LIST_TARGET + sizeof "/?list"];
    char *keys = NULL;

    snprintf(target, sizeof target, "/?list%s", query);
    int status = client_request_text(&c, "GET", target, NULL);
    check(status == 200, "GET %s: got status %d", target, status);
    string_assign(&keys, c.body, c.body_len);
    client_free(&c);
    return keys;
}

#endif
