/* Clients that read slowly, stop sending, or occupy every file descriptor. */

#include <poll.h>
#include <sys/resource.h>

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

/* Each partition takes one iteration of the event loop, which is 21 seconds to
 * this node. So the listing sends nothing for twice the timeout for clients. */
static void test_long_search_for_a_prefix_does_not_time_out(void **state) {
    struct server *node = server_new_wrapped("node", faults_wrapper(30));

    (void)state;
    server_add_args(node, "-partitions 8");
    server_start_and_wait(node);
    fault_enable(node, FAULT_LITTLE_CPU);
    char *keys = list_keys(node->port, "&prefix=rare");
    assert_string_equal(keys, "");
    free(keys);
    fault_disable(node, FAULT_LITTLE_CPU);
    server_stop(node);
}

/* Read the response to an upload, which must be a 408 that names `cause`. */
static void check_upload_timed_out(struct client *c, const char *cause) {
    int status = client_read_response(c, false);

    check(status == 408, "got status %d", status);
    check(text_is_one_line(c->body) && strstr(c->body, cause) != NULL,
          "got: %s", c->body);
    check(c->will_close, "the connection stays open");
    client_free(c);
}

static void test_stalled_upload_gets_408(void **state) {
    static const char *const requests[] = {
        "PUT /key HTTP/1.0\r\nContent-Length: 9\r\n\r\nhalf",
        "PUT /key HTTP/1.0\r\nContent-Length: 9\r\n\r\n",
        "PUT /key HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n"};
    enum { COUNT = sizeof requests / sizeof requests[0] };
    struct server *node = start_node_with_fast_clock();
    struct client uploads[COUNT];

    (void)state;
    for (int i = 0; i < COUNT; i++) {
        uploads[i] = client_make(node->port);
        connect_or_fail(&uploads[i]);
        send_text(&uploads[i], requests[i]);
    }
    for (int i = 0; i < COUNT; i++)
        check_upload_timed_out(&uploads[i], "nothing arrived in 60 seconds");
    assert_int_equal(request_status(node->port, "GET", "/key"), 404);
    server_stop(node);
}

/* The upload never pauses, but its first chunk would expire. */
static void test_trickling_large_upload_gets_408(void **state) {
    static char first_bytes[300000];
    struct server *node = start_node_with_fast_clock();
    struct client c = client_make(node->port);

    (void)state;
    connect_or_fail(&c);
    send_text(&c, "PUT /key HTTP/1.0\r\nContent-Length: 999999\r\n\r\n");
    client_send(&c, first_bytes, sizeof first_bytes);

    struct pollfd response = {.fd = c.fd, .events = POLLIN};
    wait_until(client_send(&c, "x", 1) && poll(&response, 1, 0) == 1,
               TIMEOUT_MS, "there is no response");
    check_upload_timed_out(&c, "less than 256 KiB in 60 seconds");
    server_stop(node);
}

/* curl looks for the response only when its input continues, here after what is
 * 90 seconds to the node. The connection must not have been reset by then. */
static void test_curl_reports_408_after_a_pause(void **state) {
    struct server *node = start_node_with_fast_clock();
    struct command_result curl;

    (void)state;
    run_command(&curl, "(sleep 3; echo) | curl -sSi -T - 127.0.0.1:%d/key",
                node->port);
    check(strstr(curl.out, "408 Request Timeout") != NULL, "got: %s%s",
          curl.out, curl.err);
    server_stop(node);
}

/* ---- Many clients at once */

enum { MAX_CLIENTS = 5000, BUDGET_MIB = 256 };

static struct client clients[MAX_CLIENTS];
static int client_count;

/* Allow this program, and the nodes that it starts, `count` connections. */
static void require_connections(int count) {
    enum { OTHER_FILES = 1024 };
    int needed = 2 * count + OTHER_FILES;
    struct rlimit limit;

    assert_return_code(getrlimit(RLIMIT_NOFILE, &limit), errno);
    if (limit.rlim_max < (rlim_t)needed)
        skip_because("ulimit -n cannot be raised to %d", needed);
    limit.rlim_cur = (rlim_t)needed;
    assert_return_code(setrlimit(RLIMIT_NOFILE, &limit), errno);
}

static struct server *start_node_for_clients(int count) {
    require_connections(count);
    struct server *node = server_new_wrapped("node", NO_WRAPPER);
    server_add_args(node, "-partitions 4");
    server_start_and_wait(node);
    return node;
}

static struct client *clients_add(const struct server *node) {
    struct client *c = &clients[client_count++];

    *c = client_make(node->port);
    connect_or_fail(c);
    return c;
}

/* Return the number of clients that the node has not disconnected. */
static int clients_count_connected(void) {
    int count = 0;

    for (int i = 0; i < client_count; i++) {
        struct pollfd closed = {.fd = clients[i].fd, .events = POLLIN};

        if (poll(&closed, 1, 0) == 0)
            count++;
    }
    return count;
}

/* A stopping node would wait for their unfinished uploads. */
static void clients_disconnect(void) {
    while (client_count > 0)
        client_free(&clients[--client_count]);
}

static int clients_teardown(void **state) {
    clients_disconnect();
    return servers_teardown(state);
}

static long peak_memory_mib(const struct server *node) {
    char path[MAX_PATH];
    size_t len;

    snprintf(path, sizeof path, "/proc/%d/status", (int)node->pid);
    char *status = file_read(path, &len);
    long kib = (long)number_after(status, "VmHWM:");
    free(status);
    return kib / 1024;
}

/* A node buffers an upload until it has a whole chunk. These clients stall one
 * byte short of that, and together they send twice the memory budget. */
static void test_stalled_uploads_stay_within_the_memory_budget(void **state) {
    enum { CHUNK_BYTES = 256 << 10, CLIENTS = 2000, OVERHEAD_MIB = 128 };
    enum { MAX_BUFFERED_CHUNKS = (BUDGET_MIB << 20) / CHUNK_BYTES };
    static char body[CHUNK_BYTES - 1];

    (void)state;
    struct server *node = start_node_for_clients(CLIENTS);
    struct client small = client_make(node->port);
    check_request(&small, "PUT", "/small", "1", 201);

    for (int i = 0; i < CLIENTS; i++) {
        struct client *c = clients_add(node);

        send_text(c, "PUT /large HTTP/1.0\r\nContent-Length: 1000000\r\n\r\n");
        client_send(c, body, sizeof body);
        check_request(&small, "PUT", "/small", "1", 204);
    }
    wait_until(clients_count_connected() <= MAX_BUFFERED_CHUNKS, TIMEOUT_MS,
               "%d clients still hold %ld MiB", clients_count_connected(),
               peak_memory_mib(node));
    check_request(&small, "GET", "/small", NULL, 200);
    client_free(&small);

    int connected = clients_count_connected();
    long peak_mib = peak_memory_mib(node);
    print_step("%d clients remain; the peak was %ld MiB", connected, peak_mib);
    check(connected > 0, "every client was disconnected");

    /* AddressSanitizer holds on to freed memory. */
    if (!binary_is_sanitized())
        check(peak_mib < BUDGET_MIB + OVERHEAD_MIB, "%ld MiB", peak_mib);
    clients_disconnect();
    server_stop(node);
}

/* Return once the node has read what the clients have sent so far. */
static void wait_for_event_loop(const struct server *node) {
    int status = request_status(node->port, "GET", "/_ready");

    check(status == 200, "a new client got status %d", status);
}

/* Each of these requests fits into a single read, so no buffer is large. */
static void test_small_stalled_uploads_count_toward_the_budget(void **state) {
    enum { SENT_BYTES = 60000, BATCH = 100 };
    enum { MAX_CONNECTED = (BUDGET_MIB << 20) / SENT_BYTES };
    static const char headers[] =
        "PUT /key HTTP/1.0\r\nContent-Length: 60000\r\n\r\n";
    static char request[SENT_BYTES];
    struct server *node = start_node_for_clients(MAX_CLIENTS);

    (void)state;
    strcpy(request, headers);
    for (int i = 0; i < MAX_CLIENTS; i++) {
        client_send(clients_add(node), request, sizeof request);
        if (i % BATCH == 0)
            wait_for_event_loop(node);
    }
    wait_until(clients_count_connected() <= MAX_CONNECTED, TIMEOUT_MS,
               "%d clients are still connected", clients_count_connected());
    check(clients_count_connected() > 0, "every client was disconnected");
    clients_disconnect();
    server_stop(node);
}

/* Each body arrives one byte at a time. These clients would exceed the budget
 * if each of them were given a buffer for a whole chunk. */
static void test_slow_tiny_uploads_are_not_disconnected(void **state) {
    enum { CLIENTS = 1200, BODY_BYTES = 10 };
    struct server *node = start_node_for_clients(CLIENTS);

    (void)state;
    for (int i = 0; i < CLIENTS; i++)
        send_text(clients_add(node),
                  "PUT /key HTTP/1.0\r\nContent-Length: 10\r\n\r\n");
    for (int sent = 0; sent < BODY_BYTES; sent++) {
        wait_for_event_loop(node);
        check(clients_count_connected() == CLIENTS, "only %d clients remain",
              clients_count_connected());
        for (int i = 0; i < CLIENTS; i++)
            send_text(&clients[i], "x");
    }
    for (int i = 0; i < CLIENTS; i++) {
        int status = client_read_response(&clients[i], false);
        check(status == 201 || status == 204, "got status %d", status);
    }
    server_stop(node);
}

/* The node reserves half of its file descriptors for its logs, so it cannot
 * keep all of these clients. Those that have been idle the longest give way. */
static void test_idle_clients_do_not_lock_out_a_new_one(void **state) {
    enum { IDLE_CLIENTS = 600 };

    (void)state;
    require_connections(IDLE_CLIENTS);
    struct server *node =
        server_new_wrapped("node", "sh -c 'ulimit -n 1024 && exec \"$@\"' sh");
    server_start_and_wait(node);
    for (int i = 0; i < IDLE_CLIENTS; i++)
        clients_add(node);

    int status = request_status(node->port, "GET", "/_ready");
    check(status == 200, "a new client got status %d", status);
    check(clients_count_connected() < IDLE_CLIENTS,
          "the limit was not reached");
    check_request(&clients[IDLE_CLIENTS - 1], "PUT", "/key", "1", 201);
    server_stop(node);
}

/* Return the CPU time that a node's event loop has used. */
static long cpu_time_ms(const struct server *node) {
    char path[MAX_PATH];
    size_t len;

    snprintf(path, sizeof path, "/proc/%d/schedstat", (int)node->pid);
    char *text = file_read(path, &len);
    if (text == NULL)
        skip_because("the kernel does not provide %s", path);
    long nanoseconds = strtol(text, NULL, 10);
    free(text);
    return nanoseconds / 1000000;
}

/* The connections that cannot be accepted keep the peer port readable. */
static void test_node_sleeps_when_its_peer_port_is_full(void **state) {
    enum { CONNECTIONS = 600, OBSERVATION_MS = 1000 };

    (void)state;
    require_connections(CONNECTIONS);
    struct server *node =
        server_new_wrapped("node", "sh -c 'ulimit -n 1024 && exec \"$@\"' sh");
    server_start_and_wait(node);
    struct server peer_side = {.port = node->peer_port};
    for (int i = 0; i < CONNECTIONS; i++)
        clients_add(&peer_side);

    long before_ms = cpu_time_ms(node);
    sleep_ms(OBSERVATION_MS);
    long used_ms = cpu_time_ms(node) - before_ms;
    check(used_ms < OBSERVATION_MS / 3, "the node was busy for %ld ms",
          used_ms);
    server_stop(node);
}

#define many_clients_test(function) \
    cmocka_unit_test_teardown(function, clients_teardown)

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_slow_reader_receives_the_whole_value),
        isolated_test(test_long_search_for_a_prefix_does_not_time_out),
        isolated_test(test_stalled_upload_gets_408),
        isolated_test(test_trickling_large_upload_gets_408),
        isolated_test(test_curl_reports_408_after_a_pause),
        many_clients_test(test_stalled_uploads_stay_within_the_memory_budget),
        many_clients_test(test_small_stalled_uploads_count_toward_the_budget),
        many_clients_test(test_slow_tiny_uploads_are_not_disconnected),
        many_clients_test(test_idle_clients_do_not_lock_out_a_new_one),
        many_clients_test(test_node_sleeps_when_its_peer_port_is_full),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
