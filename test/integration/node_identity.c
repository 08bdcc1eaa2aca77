/* A data directory belongs to one node of one cluster. A node refuses to start
 * in any way that would mix up two nodes, or the data of two clusters. */

#include "../lib/workload.h"

#define ERROR_PREFIX "estoraje: "

enum { EXIT_USAGE = 2 };

/* Check that a node exits with a one-line error that contains `text`. */
static void check_startup_error(const char *name, const char *dir,
                                bool joins_cluster, int exit_code,
                                const char *text) {
    char cluster_flags[2 * MAX_PATH] = "";
    struct command_result result;

    if (joins_cluster)
        snprintf(cluster_flags, sizeof cluster_flags, "-etcd %s -secretFile %s",
                 etcd_url, secret_path);
    run_command(&result, "%s -port 0 -peerPort 0 -name %s -dataPath %s %s",
                sandbox.binary, name, dir, cluster_flags);

    /* The node may log the view that it read before it finds the conflict. */
    char *error = strstr(result.err, ERROR_PREFIX);
    check(error != NULL, "no error message in: %s", result.err);
    result.err = error;
    check_command_error(&result, exit_code, text);
}

static void check_cannot_join(const char *name, const char *dir,
                              const char *text) {
    check_startup_error(name, dir, true, EXIT_FAILURE, text);
}

/* The setup function wrote the sample keys while NODE1 was standalone. */
static void test_standalone_node_founds_a_cluster_with_its_data(void **state) {
    (void)state;
    for (int node = 0; node < INITIAL_NODES; node++)
        check(sample_keys_read(node), "%s lacks a key", nodes[node]->name);
}

static void test_standalone_node_with_data_cannot_join(void **state) {
    struct server *node = server_new("standalone");

    (void)state;
    server_add_args(node, "-name standalone -port 0 -peerPort 0");
    server_start(node);
    server_wait_ready(node);
    int status = request_status(node->port, "PUT", "/key");
    check(status == 201, "PUT returned %d", status);
    server_stop(node);
    check_cannot_join("standalone", node->dir, node->dir);
}

static void test_name_of_a_live_node_cannot_be_reused(void **state) {
    char empty_dir[MAX_PATH];

    (void)state;
    snprintf(empty_dir, sizeof empty_dir, "%s/empty", sandbox.dir);
    check_cannot_join("node2", empty_dir, "node2");
}

static void test_member_needs_its_name_and_its_etcd(void **state) {
    const char *dir = nodes[NODE3]->dir;

    (void)state;
    node_stop(NODE3);
    check_startup_error("node3", dir, false, EXIT_USAGE, "with -etcd");
    check_startup_error("other", dir, true, EXIT_USAGE, "-name node3");
    node_start(NODE3);
    cluster_wait_stable();
}

/* ---- Copies of a running node's directory */

/* Return a new server, not yet started, with a copy of a node's directory. */
static struct server *copy_node(int node) {
    struct server *copy = server_new("copy");
    struct command_result cp;

    run_command(&cp, "cp -r %s %s; rm %s/lock", nodes[node]->dir, copy->dir,
                copy->dir);
    return copy;
}

/* Wait until one of two servers exits, and return it. Check that it gives its
 * reason in one error message. */
static struct server *wait_for_one_to_exit(struct server *a, struct server *b) {
    long deadline = now_ms() + TIMEOUT_MS;
    struct server *candidate = b;
    int exit_code = -1;

    while (exit_code < 0) {
        check(now_ms() < deadline, "both processes keep running");
        candidate = candidate == a ? b : a;
        exit_code = process_wait(candidate->pid, POLL_INTERVAL_MS);
    }
    candidate->pid = 0;

    char *log = server_log(candidate);
    check(exit_code == 1, "exit code %d: %s", exit_code, log);
    check(text_count(log, ERROR_PREFIX) == 1, "expected one error: %s", log);
    free(log);
    return candidate;
}

static void test_copy_cannot_start_under_another_name(void **state) {
    enum { REQUESTS = 300 };

    (void)state;
    workload_start();
    workload_run(REQUESTS);
    struct server *copy = copy_node(NODE3);
    check_startup_error("node2", copy->dir, true, EXIT_USAGE, "-name node3");
    workload_run(REQUESTS);
    workload_finish();
}

/* Clients use both processes, and neither may serve them an old value. */
static void test_copy_or_original_exits_if_both_run(void **state) {
    enum { COPY = NODE4, WARM_UP_REQUESTS = 300, LATER_REQUESTS = 1000 };

    (void)state;
    workload_start();
    workload_run(WARM_UP_REQUESTS);
    struct server *copy = copy_node(NODE3);
    workload_run(WARM_UP_REQUESTS); /* Now the copy is out of date. */

    copy->port = port_reserve_pair();
    server_add_args(copy, "-name node3 -port %d -peerPort %d", copy->port,
                    copy->port - 1);
    server_add_args(copy, "-etcd %s -secretFile %s", etcd_url, secret_path);
    nodes[COPY] = copy;
    workload_expect_failure(node_bit(NODE3) | node_bit(COPY));
    workload_set_target(COPY, true);
    server_start(copy);

    struct server *exited = wait_for_one_to_exit(nodes[NODE3], copy);
    print_step("%s exited", exited->name);
    workload_run(LATER_REQUESTS);
    workload_set_target(COPY, false);
    if (exited != copy) {
        server_stop(copy);
        node_start(NODE3);
    }
    workload_wait_recovery();
    workload_finish();
}

/* ---- A second node with the same name */

/* The second node has an empty directory, and it starts while the real one is
 * down for a restart. It must wait for a few seconds before it takes the name,
 * even though the real node has been evicted from all partitions. */
static void test_name_of_a_restarting_node_is_not_taken_over(void **state) {
    enum { RESTART_MS = 1000 };
    struct server *second = server_new("second");

    (void)state;
    node_kill(NODE3);
    second->port = port_reserve_pair();
    server_add_args(second, "-name node3 -port %d -peerPort 0", second->port);
    server_add_args(second, "-etcd %s -secretFile %s", etcd_url, secret_path);
    server_start(second);
    server_wait_response(second, "/_health", 200, "", TIMEOUT_MS);
    sleep_ms(RESTART_MS);

    /* A paused node does not count the time, so a slow start does no harm. */
    server_pause(second);
    node_start(NODE3);
    server_wait_ready(nodes[NODE3]);
    server_resume(second);

    struct server *exited = wait_for_one_to_exit(nodes[NODE3], second);
    check(exited == second, "the real node has exited");
    check(server_has_logged(second, "-name"), "the error does not name -name");
    cluster_wait_stable();
    check(sample_keys_read(NODE3), "cannot read the sample keys");
}

int main(void) {
    const struct CMUnitTest tests[] = {
        external_etcd_test(test_standalone_node_founds_a_cluster_with_its_data),
        external_etcd_test(test_standalone_node_with_data_cannot_join),
        external_etcd_test(test_name_of_a_live_node_cannot_be_reused),
        external_etcd_test(test_member_needs_its_name_and_its_etcd),
        external_etcd_test(test_name_of_a_restarting_node_is_not_taken_over),
        external_etcd_test(test_copy_cannot_start_under_another_name),
        external_etcd_test(test_copy_or_original_exits_if_both_run),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, cluster_teardown);
}
