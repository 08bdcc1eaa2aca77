/* How a node starts, what prevents it from starting, and how it shuts down. */

#include "../lib/api.h"

/* ---- Startup */

/* Run a node that is expected to exit at once. */
static void run_node(struct command_result *result, const char *data_path,
                     const char *flags) {
    run_command(result, "%s -dataPath %s -port 0 -peerPort 0 %s",
                sandbox.binary, data_path, flags);
}

/* Return the peer port that a node chose for itself. */
static int fetch_peer_port(const struct server *node) {
    struct client c = client_make(node->port);

    expect_get(&c, "/_cluster_status", 200);
    int port = (int)number_after(strstr(c.body, "\"peer\""), "127.0.0.1");
    check(port > 0, "no peer port in:\n%s", c.body);
    client_free(&c);
    return port;
}

static void check_port_conflict(const char *flag, int port) {
    struct command_result result;
    char data_path[MAX_PATH], flags[64], number[16];

    snprintf(data_path, sizeof data_path, "%s/second", sandbox.dir);
    snprintf(number, sizeof number, "%d", port);
    snprintf(flags, sizeof flags, "%s %d", flag, port);
    run_node(&result, data_path, flags);
    check_command_error(&result, EXIT_FAILURE, number);
}

static void test_port_in_use_prevents_startup(void **state) {
    struct server *node = server_start_standalone("-partitions 16");

    (void)state;
    check_port_conflict("-port", node->port);
    check_port_conflict("-peerPort", fetch_peer_port(node));
    server_stop(node);
}

static void test_data_path_in_use_prevents_startup(void **state) {
    struct server *node = server_start_standalone("-partitions 16");
    struct client c = client_make(node->port);
    struct command_result result;

    (void)state;
    run_node(&result, node->dir, "-partitions 16");
    check_command_error(&result, EXIT_FAILURE, node->dir);

    /* The first node is not affected. */
    expect_put(&c, "/key", "1", 201);
    client_free(&c);
    server_stop(node);
}

static void test_unusable_data_path_prevents_startup(void **state) {
    const char *impossible = "/proc/no-such-directory";
    struct command_result result;
    char file[MAX_PATH];

    (void)state;
    run_node(&result, impossible, "");
    check_command_error(&result, EXIT_FAILURE, impossible);

    snprintf(file, sizeof file, "%s/regular-file", sandbox.dir);
    run_command(&result, "echo text >%s", file);
    run_node(&result, file, "");
    check_command_error(&result, EXIT_FAILURE, file);
}

static void test_missing_secret_file_prevents_startup(void **state) {
    enum { EXIT_USAGE = 2 };
    struct command_result result;
    char data_path[MAX_PATH];

    (void)state;
    snprintf(data_path, sizeof data_path, "%s/no-secret", sandbox.dir);
    run_node(&result, data_path, "-secretFile /no-such-file");

    /* The file may count as a bad flag value or as a runtime error. */
    int expected = result.exit_code == EXIT_USAGE ? EXIT_USAGE : EXIT_FAILURE;
    check_command_error(&result, expected, "/no-such-file");
}

static bool log_mentions_etcd(const struct server *node) {
    char *log = server_log(node);
    bool is_found = strstr(log, "etcd") != NULL;

    free(log);
    return is_found;
}

/* Nothing listens on the etcd port, so the node never gets a view. */
static void test_node_without_view_serves_only_local_routes(void **state) {
    struct server *node = server_new("node");
    struct client c = client_make(port_reserve_pair());
    int etcd_port = port_reserve_pair();
    char retry_after[32];

    (void)state;
    server_add_args(node, "-port %d -peerPort 0 -etcd http://127.0.0.1:%d",
                    c.port, etcd_port);
    server_start(node);
    wait_until(client_connect(&c), TIMEOUT_MS, "the node does not listen");
    expect_get(&c, "/", 200);
    expect_get(&c, "/_health", 200);
    expect_get(&c, "/_metrics", 200);
    expect_get(&c, "/_ready", 503);
    expect_get(&c, "/_cluster_status", 503);

    expect_put(&c, "/key", "1", 503);
    bool has_retry_after =
        client_header(&c, "Retry-After", retry_after, sizeof retry_after);
    check(has_retry_after, "no Retry-After in:\n%s", c.headers);
    check(text_is_one_line(c.body), "got:\n%s", c.body);
    wait_until(log_mentions_etcd(node), TIMEOUT_MS,
               "the log does not say that the node is waiting for etcd");
    client_free(&c);
    server_stop(node);
}

/* ---- Shutdown */

static void restart(struct server *node) {
    server_start(node);
    server_wait_ready(node);
}

/* Send the first half of a request that stores "first,second" in /upload, and
 * return once the node has read it. */
static struct client start_upload(const struct server *node) {
    struct client c = client_make(node->port);

    send_text(&c, "PUT /upload HTTP/1.1\r\nHost: h\r\n"
                  "Content-Length: 12\r\n\r\nfirst,");

    /* The node reads from older connections before it responds on this one. */
    int status = request_status(node->port, "GET", "/_health");
    check(status == 200, "got status %d", status);
    return c;
}

/* Send a signal and wait until the node is no longer ready. */
static void start_shutdown(const struct server *node, int signal_number) {
    server_send_signal(node, signal_number);
    wait_until(request_status(node->port, "GET", "/_ready") != 200, TIMEOUT_MS,
               "the node is still ready");
}

static void expect_exit(struct server *node, long timeout_ms, int expected) {
    int exit_code = process_wait(node->pid, timeout_ms);

    check(exit_code >= 0, "the node is still running");
    node->pid = 0;
    check(exit_code == expected, "expected exit code %d, got %d", expected,
          exit_code);
}

static void test_shutdown_finishes_request_in_flight(void **state) {
    struct server *node = server_start_standalone("");
    struct client c = start_upload(node);

    (void)state;
    start_shutdown(node, SIGTERM);
    send_text(&c, "second");
    expect_response(&c, 201);
    expect_exit(node, TIMEOUT_MS, EXIT_SUCCESS);
    client_free(&c);

    restart(node);
    c = client_make(node->port);
    expect_get(&c, "/upload", 200);
    check(strcmp(c.body, "first,second") == 0, "got: %s", c.body);
    client_free(&c);
    server_stop(node);
}

static void test_second_signal_exits_immediately(void **state) {
    enum { EXIT_TIMEOUT_MS = 5000 };
    struct server *node = server_start_standalone("");
    struct client c = start_upload(node);

    (void)state;
    start_shutdown(node, SIGINT);
    bool is_running = waitpid(node->pid, NULL, WNOHANG) == 0;
    check(is_running, "the node did not wait for the request in flight");
    server_send_signal(node, SIGINT);
    expect_exit(node, EXIT_TIMEOUT_MS, EXIT_FAILURE);
    client_free(&c);
}

static void test_restart_preserves_etag_and_content_type(void **state) {
    const char *type = "Content-Type: a/b\r\n";
    struct server *node = server_start_standalone("");
    struct client c = client_make(node->port);
    char before[MAX_ETAG], after[MAX_ETAG];

    (void)state;
    expect_status(&c, "PUT", "/key", type, "1", 201);
    fetch_etag(&c, "/key", before);
    client_free(&c);
    server_stop(node);

    restart(node);
    c = client_make(node->port);
    fetch_etag(&c, "/key", after);
    check(strcmp(before, after) == 0, "the ETag changed from %s to %s", before,
          after);
    check(strstr(c.headers, type) != NULL, "got:\n%s", c.headers);
    client_free(&c);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_port_in_use_prevents_startup),
        isolated_test(test_data_path_in_use_prevents_startup),
        isolated_test(test_unusable_data_path_prevents_startup),
        isolated_test(test_missing_secret_file_prevents_startup),
        isolated_test(test_node_without_view_serves_only_local_routes),
        isolated_test(test_shutdown_finishes_request_in_flight),
        isolated_test(test_second_signal_exits_immediately),
        isolated_test(test_restart_preserves_etag_and_content_type),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
