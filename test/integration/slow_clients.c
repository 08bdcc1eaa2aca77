/* Clients that read slowly, stop sending, or occupy every file descriptor. */

#include "../lib/faults.h"
#include "../lib/harness.h"
#include "../lib/wrapped.h"

/* Start a node whose clock runs so fast that its 75-second timeout for clients
 * expires after 2.5 real seconds. */
static struct server *start_node_with_fast_clock(void) {
    enum { CLOCK_SPEED = 30 };
    struct server *node =
        server_new_wrapped("node", faults_wrapper(CLOCK_SPEED));

    server_start_and_wait(node);
    return node;
}

static void connect_or_fail(struct client *c) {
    bool is_connected = client_connect(c);

    check(is_connected, "cannot connect to port %d", c->port);
}

static void send_text(struct client *c, const char *text) {
    bool is_sent = client_send(c, text, strlen(text));

    check(is_sent, "cannot send: %s", strerror(errno));
}

/* Receive at a limited rate until the connection ends. Return the number of
 * bytes received. */
static long receive_slowly(int fd, long bytes_per_second) {
    char buffer[16384];
    long started_at = now_ms();
    long total = 0;

    for (;;) {
        ssize_t received = recv(fd, buffer, sizeof buffer, 0);
        if (received <= 0)
            return total;
        total += received;

        long due_at = started_at + total * 1000 / bytes_per_second;
        long ahead_ms = due_at - now_ms();
        if (ahead_ms > 0)
            sleep_ms(ahead_ms);
    }
}

/* The timeout applies to a lack of progress, not to the whole response. This
 * download takes three times as long as the timeout and must still complete. */
static void test_slow_reader_receives_the_whole_value(void **state) {
    enum { VALUE_BYTES = 6 << 20, BYTES_PER_SECOND = 800 << 10 };
    static char value[VALUE_BYTES];
    const int receive_buffer_bytes = 65536;
    struct server *node = start_node_with_fast_clock();
    struct client c = client_make(node->port);

    (void)state;
    int status = client_request(&c, "PUT", "/key", NULL, value, VALUE_BYTES);
    check(status == 201, "expected 201, got %d", status);

    connect_or_fail(&c);
    setsockopt(c.fd, SOL_SOCKET, SO_RCVBUF, &receive_buffer_bytes,
               sizeof receive_buffer_bytes);
    send_text(&c, "GET /key HTTP/1.0\r\n\r\n");
    long received = receive_slowly(c.fd, BYTES_PER_SECOND);
    check(received > VALUE_BYTES, "the response ended after %ld bytes",
          received);

    client_free(&c);
    server_stop(node);
}

static void test_stalled_upload_is_disconnected(void **state) {
    struct server *node = start_node_with_fast_clock();
    struct client c = client_make(node->port);

    (void)state;
    connect_or_fail(&c);
    send_text(&c, "PUT /key HTTP/1.0\r\nContent-Length: 9\r\n\r\nhalf");
    int status = client_read_response(&c, false);
    check(status == 408 || status == RESPONSE_CLOSED, "got status %d", status);

    client_free(&c);
    server_stop(node);
}

/* The node has other files open, so it cannot accept as many clients as it has
 * file descriptors. It must keep serving those that it has accepted, leave the
 * rest in the listen queue, and accept again when connections are closed. */
static void test_clients_wait_when_file_descriptors_run_out(void **state) {
    enum { FD_LIMIT = 200, SHORT_TIMEOUT_MS = 20 };
    struct client clients[FD_LIMIT];
    struct client *first = &clients[0];
    struct client *last = &clients[FD_LIMIT - 1];
    char wrapper[64];

    (void)state;
    snprintf(wrapper, sizeof wrapper, "sh -c 'ulimit -n %d && exec \"$@\"' sh",
             FD_LIMIT);
    struct server *node = server_new_wrapped("node", wrapper);
    server_add_args(node, "-partitions 4");
    server_start_and_wait(node);

    for (int i = 0; i < FD_LIMIT; i++)
        clients[i] = client_make(node->port);
    last->timeout_ms = SHORT_TIMEOUT_MS;
    for (int i = 0; i < FD_LIMIT; i++)
        connect_or_fail(&clients[i]);
    check_request(first, "GET", "/_health", NULL, 200);
    check_request(last, "GET", "/_health", NULL, RESPONSE_FAILED);

    for (int i = 0; i < FD_LIMIT; i++)
        client_free(&clients[i]);
    int status = request_status(node->port, "GET", "/_health");
    check(status == 200, "a new client got status %d", status);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_slow_reader_receives_the_whole_value),
        isolated_test(test_stalled_upload_is_disconnected),
        isolated_test(test_clients_wait_when_file_descriptors_run_out),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
