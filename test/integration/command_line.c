/* The syntax, defaults and effects of flags, and the errors for bad ones. */

#include "../lib/api.h"

enum { EXIT_USAGE = 2 };

/* ---- Errors */

/* Check that `flags` cause a usage error that mentions `text`, and that the
 * node exits before it creates its data directory. */
static void check_usage_error(const char *flags, const char *text) {
    struct command_result result;
    char data_path[MAX_PATH];

    snprintf(data_path, sizeof data_path, "%s/unused", sandbox.dir);
    run_command(&result, "%s -dataPath %s %s", sandbox.binary, data_path,
                flags);
    check(result.exit_code == EXIT_USAGE, "%s: got exit code %d: %s", flags,
          result.exit_code, result.err);
    check_command_error(&result, EXIT_USAGE, text);
    check(file_size(data_path) < 0, "%s: the data directory exists", flags);
}

static void test_unknown_flag_is_a_usage_error(void **state) {
    (void)state;
    check_usage_error("-nope", "nope");
    check_usage_error("--nope=1", "nope");
    check_usage_error("---port=80", "port");
}

static void test_stray_argument_is_a_usage_error(void **state) {
    (void)state;
    check_usage_error("stray", "stray");
    check_usage_error("-debug perhaps", "perhaps");
}

static void test_missing_value_is_a_usage_error(void **state) {
    (void)state;
    check_usage_error("-port", "port");
    check_usage_error("-port=", "port");
    check_usage_error("-name=", "name");
}

static void test_invalid_value_is_a_usage_error(void **state) {
    (void)state;
    check_usage_error("-debug=perhaps", "debug");
    check_usage_error("-port 70000", "port");
    check_usage_error("-port -1", "port");
    check_usage_error("-partitions 3", "partitions");
    check_usage_error("-replicas 0", "replicas");
    check_usage_error("-maxValue 8193M", "maxValue");
    check_usage_error("-maxValue 99999999999999999999", "maxValue");
    check_usage_error("-sync often", "sync");
    check_usage_error("-listen a/b", "listen");
    check_usage_error("-allowOrigin example.com", "allowOrigin");
    check_usage_error("-allowOrigin https://example.com/", "allowOrigin");
    check_usage_error("-etcd nonsense", "etcd");
    check_usage_error("-initialCluster nonsense", "initialCluster");
    check_usage_error("-join nonsense", "join");
}

static void test_cluster_flags_exclude_each_other(void **state) {
    (void)state;
    check_usage_error("-join http://127.0.0.1:1 -etcd http://127.0.0.1:9",
                      "combined");
    check_usage_error("-join http://127.0.0.1:8 "
                      "-initialCluster node1=http://127.0.0.1:9",
                      "combined");
    check_usage_error("-etcd http://127.0.0.1:8 "
                      "-initialCluster node1=http://127.0.0.1:9",
                      "combined");
}

static void test_founder_must_be_listed_in_initial_cluster(void **state) {
    (void)state;
    check_usage_error("-initialCluster other=http://127.0.0.1:9", "-join");
    check_usage_error("-add", "unknown option");
}

/* Standard error is a file here, and the shell writes to it after the node. */
static void test_error_is_not_overwritten_by_later_output(void **state) {
    struct command_result result;

    (void)state;
    run_command(&result, "%s -nope; echo a line from the parent shell >&2",
                sandbox.binary);
    check(text_count(result.err, "\n") == 2, "got:\n%s", result.err);
    check(strstr(result.err, "-nope") != NULL, "got:\n%s", result.err);
}

/* ---- -help and -version */

static void check_contains_all(const char *text, const char *const *words,
                               size_t count) {
    for (size_t i = 0; i < count; i++)
        check(strstr(text, words[i]) != NULL, "expected %s in:\n%s", words[i],
              text);
}

static void check_help(const char *flag) {
    static const char *const flags[] = {
        "-name",     "-host",       "-listen", "-port",
        "-peerPort", "-dataPath",   "-etcd",   "-initialCluster",
        "-replicas", "-partitions", "-zone",   "-sync",
        "-maxValue", "-secretFile", "-dump",   "-debug",
        "-salvage",  "-join",
    };
    static const char *const defaults[] = {"node1", "127.0.0.1", "8000", "9000",
                                           "256",   "second",    "8G"};
    struct command_result result;

    run_command(&result, "%s %s", sandbox.binary, flag);
    check(result.exit_code == 0, "got exit code %d", result.exit_code);
    check(result.err[0] == '\0', "unexpected error: %s", result.err);
    check_contains_all(result.out, flags, ARRAY_LEN(flags));
    check_contains_all(result.out, defaults, ARRAY_LEN(defaults));
    check(strstr(result.out, "curl") != NULL, "no example in:\n%s", result.out);
}

static void test_help_lists_flags_and_defaults(void **state) {
    (void)state;
    check_help("-help");
    check_help("--help");
}

static void test_version_names_the_format_and_protocol(void **state) {
    struct command_result result;

    (void)state;
    run_command(&result, "%s -version", sandbox.binary);
    check(result.exit_code == 0, "got exit code %d", result.exit_code);
    check(text_is_one_line(result.out), "got:\n%s", result.out);
    check(number_after(result.out, "disk format") > 0, "got: %s", result.out);
    check(number_after(result.out, "peer protocol") > 0, "got: %s", result.out);
}

/* ---- Valid flags */

/* Flags that include "-name alpha", and what else they must cause. */
struct flag_case {
    const char *flags;
    const char *host; /* The host in the "ready" line. */
    bool is_debug;    /* Requests are logged. */
};

static void check_log(const struct server *node, struct flag_case expected) {
    char *log = server_log(node);
    char ready_line[MAX_PATH];

    snprintf(ready_line, sizeof ready_line, "ready http://%s:%d\n",
             expected.host, node->port);
    const char *ready = strstr(log, ready_line);
    check(ready != NULL, "expected %s in:\n%s", ready_line, log);

    size_t logged_requests = text_count(log, "PUT /logged");
    if (expected.is_debug) {
        check(logged_requests == 1, "expected one PUT in:\n%s", log);
    } else {
        check(logged_requests == 0, "unexpected PUT in:\n%s", log);
        check(strcmp(ready, ready_line) == 0,
              "the log continues after the ready line:\n%s", log);
    }
    free(log);
}

static void check_flags(struct flag_case expected) {
    struct server *node = server_start_standalone(expected.flags);
    struct client c = client_make(node->port);

    expect_put(&c, "/logged", "1", 201);
    expect_get(&c, "/_cluster_status", 200);
    check(strstr(c.body, "\"name\":\"alpha\"") != NULL, "got:\n%s", c.body);
    client_free(&c);
    check_log(node, expected);
    server_stop(node);
}

static void test_flag_value_may_follow_an_equals_sign(void **state) {
    (void)state;
    check_flags((struct flag_case){.flags = "-name=alpha --partitions=1 -debug",
                                   .host = "127.0.0.1",
                                   .is_debug = true});
}

static void test_flags_accept_their_largest_values(void **state) {
    (void)state;
    check_flags((struct flag_case){
        .flags = "-name alpha -debug true -partitions 4096 -maxValue 8G",
        .host = "127.0.0.1",
        .is_debug = true});
}

static void test_requests_are_not_logged_without_debug(void **state) {
    (void)state;
    check_flags((struct flag_case){
        .flags = "--debug=false -name alpha -sync always -replicas 1 "
                 "-zone z -maxValue 64K",
        .host = "127.0.0.1"});
}

static void test_host_may_differ_from_listen_address(void **state) {
    (void)state;
    check_flags((struct flag_case){
        .flags = "-name alpha -host localhost -listen 127.0.0.1",
        .host = "localhost"});

    /* The client connects to 127.0.0.1, so this only works if -listen does. */
    check_flags((struct flag_case){
        .flags = "-name alpha -host 127.0.0.2 -listen 127.0.0.1",
        .host = "127.0.0.2"});
}

static void test_host_may_be_an_ipv6_address(void **state) {
    struct command_result result;

    (void)state;
    require_ipv6();
    struct server *node = server_new("node");
    server_add_args(node, "-host ::1 -port 0 -peerPort 0");
    server_start(node);
    wait_until(server_logged_ready(node), TIMEOUT_MS,
               "the node did not log that it is ready");
    char *log = server_log(node);
    check(strstr(log, "ready http://[::1]:") != NULL, "got:\n%s", log);
    free(log);

    run_command(&result,
                "url='http://[::1]:%d/key'; "
                "curl -sSg -d value \"$url\" && curl -sSg \"$url\"",
                node->port);
    check(strcmp(result.out, "value") == 0, "got: %s%s", result.out,
          result.err);
    server_stop(node);
}

static void test_data_path_defaults_to_data(void **state) {
    struct server *node = server_new_command("node", "sh -c");
    struct command_result result;

    (void)state;
    server_add_args(node, "'mkdir %s && cd %s && exec %s -port 0 -peerPort 0'",
                    node->dir, node->dir, sandbox.binary);
    server_start(node);
    server_wait_ready(node);
    run_command(&result, "ls %s/data/lock %s/data/view", node->dir, node->dir);
    check(result.exit_code == 0, "%s", result.err);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_unknown_flag_is_a_usage_error),
        isolated_test(test_stray_argument_is_a_usage_error),
        isolated_test(test_missing_value_is_a_usage_error),
        isolated_test(test_invalid_value_is_a_usage_error),
        isolated_test(test_cluster_flags_exclude_each_other),
        isolated_test(test_founder_must_be_listed_in_initial_cluster),
        isolated_test(test_error_is_not_overwritten_by_later_output),
        isolated_test(test_help_lists_flags_and_defaults),
        isolated_test(test_version_names_the_format_and_protocol),
        isolated_test(test_flag_value_may_follow_an_equals_sign),
        isolated_test(test_flags_accept_their_largest_values),
        isolated_test(test_requests_are_not_logged_without_debug),
        isolated_test(test_host_may_differ_from_listen_address),
        isolated_test(test_host_may_be_an_ipv6_address),
        isolated_test(test_data_path_defaults_to_data),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
