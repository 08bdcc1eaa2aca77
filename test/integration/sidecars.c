/* The nodes run etcd themselves, and they move it when nodes come and go. The
 * scripts in test/scenarios cover more of these operations, under load. */

#include "../lib/api.h"
#include "../lib/wrapped.h"

enum { A, B, C, NODE_COUNT };

enum { KEY_COUNT = 20, EXIT_REMOVED = 2 };

static struct server *nodes[NODE_COUNT];

/* ---- Helpers */

static struct server *node_new(const char *name) {
    struct server *node = server_new_wrapped(name, NO_WRAPPER);

    server_add_args(node, "-host %s -partitions 8", client_host);
    return node;
}

static void node_add_join_flag(struct server *node, int port) {
    server_add_args(node, "-join http://%s:%d", client_host, port);
}

static void node_run_script(const struct server *node, const char *script) {
    struct command_result result;

    run_command(&result, "set -e; dir=%s; %s", node->dir, script);
    check(result.exit_code == 0, "%s: %s", script, result.err);
}

/* Check that a node has all the old keys and can store new ones. The node may
 * respond with 503 or 504 for a while, but never with 404. */
static void check_node_serves_keys(const struct server *node) {
    struct client c = client_make(node->port);

    for (int i = 0; i < KEY_COUNT; i++) {
        char target[32];

        snprintf(target, sizeof target, "/old/%d", i);
        wait_until(client_request_text(&c, "GET", target, NULL) < 500,
                   TIMEOUT_MS, "GET %s on %s: %s", target, node->name, c.body);
        check(c.status == 200 && strcmp(c.body, target) == 0,
              "GET %s on %s: %d", target, node->name, c.status);

        snprintf(target, sizeof target, "/new/%d", i);
        wait_until(client_request_text(&c, "PUT", target, "1") / 100 == 2,
                   TIMEOUT_MS, "PUT %s on %s: %s", target, node->name, c.body);
    }
    client_free(&c);
}

static void write_old_keys(const struct server *node) {
    struct client c = client_make(node->port);

    for (int i = 0; i < KEY_COUNT; i++) {
        char target[32];

        snprintf(target, sizeof target, "/old/%d", i);
        expect_put(&c, target, target, 201);
    }
    client_free(&c);
}

static size_t etcd_member_count(const struct server *node) {
    struct client c = client_make(node->port);

    expect_get(&c, "/_cluster_status", 200);
    size_t count = text_count(c.body, "\"etcd\":true");
    client_free(&c);
    return count;
}

/* Wait until all three nodes hold the data and run etcd. */
static void wait_for_three_members(void) {
    for (int i = 0; i < NODE_COUNT; i++) {
        server_wait_ready(nodes[i]);
        wait_until(server_sees_stable_cluster(nodes[i], NODE_COUNT), TIMEOUT_MS,
                   "%s does not see a stable cluster", nodes[i]->name);
        server_wait_sidecars(nodes[i]);
        check(etcd_member_count(nodes[i]) == NODE_COUNT,
              "%s lists too few etcd members", nodes[i]->name);
    }
}

/* Check that a node with an empty directory declines to found a cluster, and
 * that it tells the operator what to do. */
static void check_node_does_not_found(const struct server *node) {
    server_wait_response(node, "/_ready", 503, "mounted", TIMEOUT_MS);
    check(!server_has_logged(node, "ready http"), "%s was ready", node->name);
}

/* ---- A cluster that has grown from one node */

/* Node a founds the cluster, and the other two join it at the same time. */
static void grown_cluster_create(void) {
    nodes[A] = node_new("a");
    server_add_args(nodes[A], "-initialCluster a=http://%s:%d", client_host,
                    port_reserve_pair());
    server_start_and_wait(nodes[A]);
    write_old_keys(nodes[A]);

    nodes[B] = node_new("b");
    nodes[C] = node_new("c");
    node_add_join_flag(nodes[B], nodes[A]->port);
    node_add_join_flag(nodes[C], nodes[A]->port);
}

/* Create the cluster, or restart the nodes that the previous test stopped. */
static int grown_cluster_setup(void **state) {
    (void)state;
    if (nodes[A] == NULL)
        grown_cluster_create();
    for (int i = 0; i < NODE_COUNT; i++) {
        if (nodes[i]->pid == 0)
            server_start(nodes[i]);
    }
    wait_for_three_members();
    return 0;
}

static void test_grown_cluster_survives_its_founder(void **state) {
    (void)state;
    server_kill(nodes[A]);
    check_node_serves_keys(nodes[B]);
}

/* The node in -join is down, so the node must find etcd in its saved view. */
static void test_node_restarts_with_an_outdated_join_url(void **state) {
    (void)state;
    server_kill(nodes[A]);
    server_kill(nodes[B]);
    server_kill(nodes[C]);
    server_start(nodes[B]);
    server_start(nodes[C]);
    server_wait_ready(nodes[C]);
    check_node_serves_keys(nodes[C]);
}

/* The flags of node a list no other node, and its new etcd is empty. Only the
 * connections from the other nodes show that the cluster exists. */
static void test_wiped_founder_does_not_found_a_second_cluster(void **state) {
    struct server *founder = nodes[A];

    (void)state;
    server_kill(founder);
    node_run_script(founder, "rm -r $dir");
    server_start(founder);
    check_node_does_not_found(founder);
    check_node_serves_keys(nodes[B]);

    print_step("the operator replaces -initialCluster with -join");
    server_stop(founder);
    nodes[A] = node_new("a");
    server_add_args(nodes[A], "-dataPath %s -port %d -peerPort %d",
                    founder->dir, founder->port, founder->peer_port);
    node_add_join_flag(nodes[A], nodes[B]->port);
    server_start(nodes[A]);
    wait_for_three_members();

    print_step("the cluster tolerates another failure");
    server_kill(nodes[B]);
    check_node_serves_keys(nodes[A]);
}

static void decommission(struct server *node, const struct server *via) {
    char target[MAX_PATH];

    snprintf(target, sizeof target, "/_nodes/delete/%s", node->name);
    int status = request_status(via->port, "DELETE", target);
    check(status == 202, "DELETE %s: %d", target, status);
    int exit_code = process_wait(node->pid, TIMEOUT_MS);
    check(exit_code == EXIT_REMOVED, "%s: exit code %d", node->name, exit_code);
    node->pid = 0;
}

static void test_three_nodes_shrink_to_one_that_restarts(void **state) {
    struct server *last = nodes[C];

    (void)state;
    decommission(nodes[A], last);
    decommission(nodes[B], last);
    server_kill(last);
    server_start_and_wait(last);
    check_node_serves_keys(last);

    /* The directories of the earlier generations get deleted. */
    node_run_script(last, "until [ $(ls -d $dir/etcd-* | wc -l) = 1 ]; do "
                          "sleep 0.1; done");
}

/* ---- A cluster with three founders */

static void founded_cluster_create(void) {
    char founders[MAX_PATH];

    snprintf(founders, sizeof founders,
             "a=http://%s:%d,b=http://%s:%d,c=http://%s:%d", client_host,
             port_reserve_pair(), client_host, port_reserve_pair(), client_host,
             port_reserve_pair());
    nodes[A] = node_new("a");
    nodes[B] = node_new("b");
    nodes[C] = node_new("c");
    for (int i = 0; i < NODE_COUNT; i++) {
        server_add_args(nodes[i], "-initialCluster %s", founders);
        server_start(nodes[i]);
    }
    wait_for_three_members();
    write_old_keys(nodes[A]);
}

/* Two founders boot before their disks are mounted, while the third one is
 * down. Their new sidecars form a majority, and that etcd is empty. */
static void test_unmounted_disks_do_not_found_a_new_cluster(void **state) {
    (void)state;
    founded_cluster_create();
    for (int i = A; i <= C; i++)
        server_kill(nodes[i]);
    for (int i = A; i <= B; i++) {
        node_run_script(nodes[i], "mv $dir $dir.unmounted");
        server_start(nodes[i]);
    }
    check_node_does_not_found(nodes[A]);
    check_node_does_not_found(nodes[B]);

    print_step("the third node starts, and it reports what is wrong");
    server_start(nodes[C]);
    server_wait_log(nodes[C], "etcd is down");
    check_node_does_not_found(nodes[A]);

    print_step("the disks are mounted");
    for (int i = A; i <= B; i++) {
        server_stop(nodes[i]);
        node_run_script(nodes[i], "rm -r $dir; mv $dir.unmounted $dir");
        server_start(nodes[i]);
    }
    server_wait_ready(nodes[A]);
    check_node_serves_keys(nodes[A]);
}

/* Node b gets the flags of the founder, which do not mention b. */
static void test_member_restarts_with_an_outdated_founder_list(void **state) {
    struct server *founder = node_new("a");
    struct server *member = node_new("b");
    struct server *restarted = node_new("b");
    int etcd_port = port_reserve_pair();

    (void)state;
    server_add_args(founder, "-initialCluster a=http://%s:%d", client_host,
                    etcd_port);
    server_start_and_wait(founder);
    node_add_join_flag(member, founder->port);
    server_start_and_wait(member);
    server_stop(member);

    server_add_args(restarted, "-dataPath %s -initialCluster a=http://%s:%d",
                    member->dir, client_host, etcd_port);
    server_start(restarted);
    server_wait_ready(restarted);
}

/* ---- Mistakes in -join */

static struct server *start_node_that_joins(const char *name, int port) {
    struct server *node = node_new(name);

    node_add_join_flag(node, port);
    server_start(node);
    return node;
}

/* Check that a node explains in /_ready and in its log why it cannot join. */
static void check_join_problem(const struct server *node, const char *text) {
    server_wait_response(node, "/_ready", 503, "-join", TIMEOUT_MS);
    server_wait_response(node, "/_ready", 503, text, TIMEOUT_MS);
    server_wait_log(node, text);
}

static void test_wrong_join_url_is_explained(void **state) {
    struct server *standalone = node_new("standalone");

    (void)state;
    server_start_and_wait(standalone);
    struct server *to_standalone = start_node_that_joins("a", standalone->port);
    struct server *to_peer_port =
        start_node_that_joins("b", standalone->peer_port);
    struct server *to_closed_port =
        start_node_that_joins("c", port_reserve_pair());

    check_join_problem(to_standalone, "not in a cluster");
    check_join_problem(to_peer_port, "unreachable");
    check_join_problem(to_closed_port, "unreachable");
}

/* Node b runs no sidecar, so it asks the node in -join while etcd is down. */
static void test_outdated_join_url_does_not_erase_etcd(void **state) {
    struct server *founder = node_new("a");
    struct server *standalone = node_new("standalone");

    (void)state;
    server_add_args(founder, "-initialCluster a=http://%s:%d", client_host,
                    port_reserve_pair());
    server_start_and_wait(founder);
    server_start_and_wait(standalone);
    struct server *member = start_node_that_joins("b", founder->port);
    server_wait_ready(member);
    server_kill(founder);
    server_kill(member);

    node_add_join_flag(member, standalone->port);
    server_start(member);
    server_wait_log(member, "not in a cluster");
    server_start(founder);
    server_wait_ready(member);
}

#define grown_cluster_test(function) \
    cmocka_unit_test_setup(function, grown_cluster_setup)

int main(void) {
    /* The last test leaves the cluster unfit for the others. */
    const struct CMUnitTest with_grown_cluster[] = {
        grown_cluster_test(test_grown_cluster_survives_its_founder),
        grown_cluster_test(test_node_restarts_with_an_outdated_join_url),
        grown_cluster_test(test_wiped_founder_does_not_found_a_second_cluster),
        grown_cluster_test(test_three_nodes_shrink_to_one_that_restarts),
    };
    const struct CMUnitTest isolated[] = {
        isolated_test(test_unmounted_disks_do_not_found_a_new_cluster),
        isolated_test(test_member_restarts_with_an_outdated_founder_list),
        isolated_test(test_wrong_join_url_is_explained),
        isolated_test(test_outdated_join_url_does_not_erase_etcd),
    };

    sandbox_prefer_memory(1);
    harness_init(600);

    /* A node that joins chooses its etcd ports from 2379 upward. */
    client_use_private_host();
    int failed =
        cmocka_run_group_tests(with_grown_cluster, NULL, servers_teardown);
    failed += cmocka_run_group_tests(isolated, NULL, NULL);
    return failed;
}
