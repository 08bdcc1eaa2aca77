/* A node must cope with the way it was started: with its standard streams, its
 * addresses, its clock and its environment variables. If it cannot work, it
 * must say so at startup. */

#include "../lib/faults.h"
#include "../lib/harness.h"
#include "../lib/wrapped.h"

enum { NODES = 3, EXIT_USAGE = 2 };

/* ---- Standard streams */

/* Start a node with a shell redirection and make it log far more than a pipe or
 * a terminal can buffer. It must keep serving, and its data must survive a
 * restart, which shows that no log line ended up in a data file. */
static void check_node_works_with(const char *redirection) {
    enum { KEY_BYTES = 998, OVERWRITES = 299 };
    struct server *node = server_new_wrapped("node", NO_WRAPPER);
    struct client c = client_make(node->port);
    char target[1 + KEY_BYTES + 1] = "/";

    /* With -debug, every request is logged with its key. */
    server_add_args(node, "-partitions 4 -debug %s", redirection);
    server_start_and_wait(node);
    memset(target + 1, 'k', KEY_BYTES);
    check_request(&c, "PUT", target, "1", 201);
    for (int i = 0; i < OVERWRITES; i++)
        check_request(&c, "PUT", target, "1", 204);
    server_stop(node);
    client_disconnect(&c);

    server_start_and_wait(node);
    check_request(&c, "GET", target, NULL, 200);
    client_free(&c);
    server_stop(node);
}

static void check_node_works_with_log_to(const char *path) {
    char redirection[MAX_COMMAND];

    snprintf(redirection, sizeof redirection, "2>%s", path);
    check_node_works_with(redirection);
}

static void test_unread_log_pipe_does_not_block_the_node(void **state) {
    char path[MAX_PATH];

    (void)state;
    snprintf(path, sizeof path, "%s/pipe", sandbox.dir);
    assert_return_code(mkfifo(path, S_IRUSR | S_IWUSR), errno);
    int idle_reader = open(path, O_RDWR);
    assert_return_code(idle_reader, errno);
    check_node_works_with_log_to(path);
    close(idle_reader);
}

static void test_unread_terminal_does_not_block_the_node(void **state) {
    int terminal = posix_openpt(O_RDWR | O_NOCTTY);

    (void)state;
    if (terminal < 0)
        skip_because("cannot open a pseudoterminal (%s)", strerror(errno));
    assert_return_code(grantpt(terminal), errno);
    assert_return_code(unlockpt(terminal), errno);
    check_node_works_with_log_to(ptsname(terminal));
    close(terminal);
}

static void test_node_works_with_closed_standard_streams(void **state) {
    (void)state;
    check_node_works_with("<&- >&- 2>&-");
}

static void test_node_under_nohup_ignores_sighup(void **state) {
    struct server *node = server_new_wrapped("node", "nohup");
    struct client c = client_make(node->port);

    (void)state;
    server_start_and_wait(node);
    server_send_signal(node, SIGHUP);
    check_request(&c, "PUT", "/key", "1", 201);
    check_request(&c, "GET", "/_ready", NULL, 200);
    client_free(&c);
    server_stop(node);
}

/* ---- Addresses */

/* In each case, the other nodes could not connect to the address that this node
 * would advertise. The default for -host is 127.0.0.1. */
static void test_unreachable_host_is_rejected(void **state) {
    static const char *const flags[] = {
        "-host 0.0.0.0",
        "-host ::",
        "-join http://10.9.8.7:8000 -listen 0.0.0.0",
        "-join http://10.9.8.7:8000 -host 10.9.8.6 -listen 127.0.0.1",
        "-name a -initialCluster a=http://10.9.8.7:2380,b=http://10.9.8.6:2380",
    };
    struct command_result result;

    (void)state;
    for (size_t i = 0; i < sizeof flags / sizeof flags[0]; i++) {
        run_command(&result, "%s -dataPath %s/unused %s", sandbox.binary,
                    sandbox.dir, flags[i]);
        check_command_error(&result, EXIT_USAGE, "-host");
    }
}

/* Debian's /etc/hosts maps the machine's own name to 127.0.1.1. */
static void test_hostname_that_resolves_to_loopback_is_rejected(void **state) {
    static const char hosts[] = "127.0.1.1 n1\n"
                                "10.9.8.7 n2\n";
    char path[MAX_PATH];
    struct command_result result;

    (void)state;
    require_private_mounts();
    if (file_size("/etc/hosts") < 0)
        skip_because("there is no /etc/hosts to replace");
    snprintf(path, sizeof path, "%s/hosts", sandbox.dir);
    assert_true(file_write(path, hosts, strlen(hosts)));
    run_command(&result,
                "unshare -rm sh -c 'mount --bind %s /etc/hosts && "
                "exec %s -dataPath %s/unused -name a -host n1 "
                "-initialCluster a=http://n1:2380,b=http://n2:2380'",
                path, sandbox.binary, sandbox.dir);
    check_command_error(&result, EXIT_USAGE, "-host n1");
}

/* Some clients resolve "localhost" to ::1 and do not try 127.0.0.1. */
static void test_default_host_also_listens_on_ipv6_loopback(void **state) {
    struct server *node = server_new_wrapped("node", NO_WRAPPER);
    struct command_result curl;

    (void)state;
    require_ipv6();
    server_start_and_wait(node);
    run_command(&curl, "curl -sS --globoff http://[::1]:%d/", node->port);
    check(curl.exit_code == 0, "%s", curl.err);
    server_stop(node);
}

static void check_serves_both_families(const struct server *node) {
    struct command_result curl;

    run_command(&curl,
                "curl -fsS http://127.0.0.1:%d/_ready && "
                "curl -fsS --globoff http://[::1]:%d/_ready",
                node->port, node->port);
    check(curl.exit_code == 0, "%s: %s", node->name, curl.err);
}

/* The nodes and their sidecars reach each other only over IPv6. */
static void test_wildcard_listen_address_serves_both_families(void **state) {
    char founders[MAX_PATH];

    (void)state;
    require_ipv6();
    struct server *a = server_new_wrapped("a", NO_WRAPPER);
    struct server *b = server_new_wrapped("b", NO_WRAPPER);
    snprintf(founders, sizeof founders, "a=http://[::1]:%d,b=http://[::1]:%d",
             port_reserve_pair(), port_reserve_pair());
    server_add_args(a, "-host ::1 -listen 0.0.0.0 -initialCluster '%s'",
                    founders);
    server_add_args(b, "-host ::1 -listen :: -initialCluster '%s'", founders);
    server_start(a);
    server_start(b);

    server_wait_log(a, "ready http");
    server_wait_log(b, "ready http");
    check_serves_both_families(a);
    check_serves_both_families(b);
    wait_until(server_sees_stable_cluster(a, 2), TIMEOUT_MS,
               "the nodes do not form a cluster");
}

/* ---- curl */

/* A query is form-encoded, so a space may arrive as either "%20" or "+". */
static void test_listing_accepts_a_form_encoded_prefix(void **state) {
    static const char *const queries[] = {
        "--data-urlencode 'prefix=my photos/'",
        "--data prefix=my+photos/",
    };
    struct server *node = server_new_wrapped("node", NO_WRAPPER);
    struct command_result curl;

    (void)state;
    server_start_and_wait(node);
    run_command(&curl, "curl -sS -d 1 127.0.0.1:%d/my%%20photos/1", node->port);
    check(curl.exit_code == 0, "%s", curl.err);
    for (size_t i = 0; i < sizeof queries / sizeof queries[0]; i++) {
        run_command(&curl, "curl -sS --get '127.0.0.1:%d/?list' %s", node->port,
                    queries[i]);
        check(curl.exit_code == 0, "%s", curl.err);
        assert_string_equal(curl.out, "my%20photos/1\n");
    }
    server_stop(node);
}

/* ---- A cluster */

/* Start three nodes whose wall clocks jump by centuries. Their environment has
 * proxy and etcd settings that would break the sidecars if they obeyed them. */
static void start_cluster_in_bad_environment(struct server *nodes[NODES]) {
    static const char *const names[NODES] = {"a", "b", "c"};
    char wrapper[MAX_COMMAND];

    snprintf(wrapper, sizeof wrapper,
             "%s http_proxy=http://127.0.0.1:1 HTTPS_PROXY=http://127.0.0.1:1 "
             "ETCD_NAME=other ETCD_DATA_DIR=/nowhere ETCD_INITIAL_CLUSTER=x=y",
             faults_wrapper(NORMAL_CLOCK_SPEED));
    for (int i = 0; i < NODES; i++)
        nodes[i] = server_new_wrapped(names[i], wrapper);
    servers_start_cluster(nodes, NODES, "-partitions 8");
}

static bool key_has_replica_at(struct client *c, const char *address) {
    int status = client_request_text(c, "GET", "/_nodes/key", NULL);

    return status == 200 && strstr(c->body, address) != NULL;
}

/* The cluster must form, accept writes, and reconfigure itself when a node
 * returns with a different address. */
static void test_cluster_ignores_wall_clock_and_environment(void **state) {
    struct server *nodes[NODES];
    char new_address[32];

    (void)state;
    start_cluster_in_bad_environment(nodes);
    struct client c = client_make(nodes[0]->port);
    check_request(&c, "PUT", "/key", "1", 201);

    print_step("restart a node with a different address");
    struct server *moved = nodes[NODES - 1];
    server_stop(moved);
    server_add_args(moved, "-host 127.0.0.2");
    server_assign_ports(moved);
    server_start(moved);
    snprintf(new_address, sizeof new_address, "127.0.0.2:%d", moved->port);
    wait_until(key_has_replica_at(&c, new_address), TIMEOUT_MS,
               "%s is not among the replicas: %s", new_address, c.body);
    check_request(&c, "PUT", "/key", "2", 204);

    client_free(&c);
    servers_stop_cluster(nodes, NODES);
}

/* ---- Resource limits */

/* The limit is in blocks of 512 or 1024 bytes, depending on the shell. */
static void test_file_size_limit_does_not_kill_the_node(void **state) {
    static char value[100000];
    struct server *node =
        server_new_wrapped("node", "sh -c 'ulimit -f 64 && exec \"$@\"' sh");
    struct client c = client_make(node->port);

    (void)state;
    memset(value, 'v', sizeof value - 1);
    server_add_args(node, "-partitions 4");
    server_start_and_wait(node);
    check_request(&c, "PUT", "/key", value, 507);
    check_request(&c, "PUT", "/key", "small", 201);
    client_free(&c);
    server_stop(node);
}

/* ---- Other systems */

static void test_refused_file_limit_is_noticed(void **state) {
    struct server *node = server_new_on_macos("node");

    (void)state;
    server_start(node);
    server_wait_log(node, "ulimit -n is 256");
    assert_int_equal(process_wait(node->pid, TIMEOUT_MS), EXIT_FAILURE);
    node->pid = 0;
}

/* The node is paused, so that it sees the request and its end together. */
static void test_early_pollhup_does_not_lose_a_request(void **state) {
    const char *request = "GET /key HTTP/1.1\r\nHost: h\r\n\r\n";
    struct server *node = server_new_on_macos("node");
    struct client c = client_make(node->port);

    (void)state;
    server_add_args(node, "-partitions 4");
    server_start_and_wait(node);
    check_request(&c, "PUT", "/key", "value", 201);
    server_pause(node);
    assert_true(client_send(&c, request, strlen(request)));
    shutdown(c.fd, SHUT_WR);
    server_resume(node);
    assert_int_equal(client_read_response(&c, false), 200);
    client_free(&c);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_unread_log_pipe_does_not_block_the_node),
        isolated_test(test_unread_terminal_does_not_block_the_node),
        isolated_test(test_node_works_with_closed_standard_streams),
        isolated_test(test_node_under_nohup_ignores_sighup),
        isolated_test(test_unreachable_host_is_rejected),
        isolated_test(test_hostname_that_resolves_to_loopback_is_rejected),
        isolated_test(test_default_host_also_listens_on_ipv6_loopback),
        isolated_test(test_wildcard_listen_address_serves_both_families),
        isolated_test(test_listing_accepts_a_form_encoded_prefix),
        isolated_test(test_cluster_ignores_wall_clock_and_environment),
        isolated_test(test_file_size_limit_does_not_kill_the_node),
        isolated_test(test_refused_file_limit_is_noticed),
        isolated_test(test_early_pollhup_does_not_lose_a_request),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
