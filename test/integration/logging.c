/* The nodes' logs tell an operator what happened to a cluster, and why. The
 * cluster has a single partition, so each event has one predictable message. */

#include "../lib/cluster.h"

/* ---- Reading the logs */

/* The size of each node's log when the current test began. */
static long test_start_offsets[INITIAL_NODES];

/* Return true if a node has logged `text` during the current test. */
static bool has_logged(int node, const char *text) {
    size_t len;
    char *log = file_read(nodes[node]->log_path, &len);

    check(log != NULL, "cannot read %s", nodes[node]->log_path);
    bool is_found = strstr(log + test_start_offsets[node], text) != NULL;
    free(log);
    return is_found;
}

static void wait_for_log(int node, const char *text) {
    wait_until(has_logged(node, text), TIMEOUT_MS, "%s did not log \"%s\"",
               nodes[node]->name, text);
}

/* ---- The cluster */

static void create_cluster(void) {
    etcd_start();
    for (int node = 0; node < INITIAL_NODES; node++) {
        node_create(node);
        server_add_args(nodes[node], "-etcd %s -partitions 1", etcd_url);
    }
}

/* Create the cluster, or restart the nodes that a failed test left stopped. */
static int setup(void **state) {
    (void)state;
    if (nodes[NODE1] == NULL)
        create_cluster();
    for (int node = 0; node < INITIAL_NODES; node++) {
        if (!node_is_running(node))
            node_start(node);
    }
    cluster_wait_stable();
    check(sample_keys_write(NODE1), "cannot write the sample keys");
    for (int node = 0; node < INITIAL_NODES; node++)
        test_start_offsets[node] = file_size(nodes[node]->log_path);
    return 0;
}

/* ---- Tests */

static void
test_failure_eviction_return_and_promotion_are_logged(void **state) {
    static const char eviction[] =
        "node3 evicted from 1 partition (unreachable)";

    (void)state;
    node_kill(NODE3);
    for (int node = NODE1; node <= NODE2; node++) {
        wait_for_log(node, "warning node node3 is unreachable; ");
        wait_for_log(node, "info adopted view ");
        wait_for_log(node, "node3 evicted from 1 partition (");
        check(!has_logged(node, "node3 is healthy again"),
              "%s logged the return of a dead node", nodes[node]->name);
    }

    /* Each node infers the reason from what it knows. Only the one that
     * proposed the view is certain to have noticed the failure by then. */
    check(has_logged(NODE1, eviction) || has_logged(NODE2, eviction),
          "no node logged \"%s\"", eviction);

    node_start(NODE3);
    for (int node = NODE1; node <= NODE2; node++) {
        wait_for_log(node, "info node node3 is healthy again");
        wait_for_log(node, "node3 restarted");
        wait_for_log(node, "node3 promoted in 1 partition (caught up)");
    }

    /* The node kept its log, so it only had to catch up. */
    check(!has_logged(NODE3, "full resync"), "node3 logged a full resync");
}

/* A node must discard records that the cluster has moved on without. Those are
 * usually writes that were in flight when it failed, but such a moment is hard
 * to hit. Instead, we take records away from the other two nodes. Those
 * records were acknowledged, so the message is a warning. */
static void test_discarded_records_are_logged(void **state) {
    (void)state;
    node_back_up_data(NODE1);
    node_back_up_data(NODE2);
    check(sample_keys_write(NODE3), "cannot write the sample keys");

    /* Pause all nodes first, so that none of them sees the others fail. */
    for (int node = 0; node < INITIAL_NODES; node++)
        server_pause(nodes[node]);
    for (int node = 0; node < INITIAL_NODES; node++)
        node_kill(node);

    for (int node = NODE1; node <= NODE2; node++) {
        node_restore_data(node);
        node_start(node);
    }
    wait_until(sample_keys_write(NODE1), TIMEOUT_MS,
               "cannot write with two nodes");

    node_start(NODE3);
    wait_for_log(NODE3, "warning partition 0 needs a full resync because its "
                        "log has records that the leader lacks");
}

/* A restart begins a new epoch, so every replica passes through every state. */
static void test_partition_states_are_logged_only_with_debug(void **state) {
    (void)state;
    node_stop(NODE1);
    server_add_args(nodes[NODE1], "-debug");
    node_start(NODE1);
    wait_for_log(NODE1, "debug partition 0 is waiting: epoch=");
    wait_for_log(NODE1, "debug partition 0 is reconciling: epoch=");
    wait_for_log(NODE1, "debug partition 0 is active: epoch=");

    cluster_wait_stable();
    for (int node = NODE2; node <= NODE3; node++) {
        check(sample_keys_read(node), "cannot read the sample keys");
        check(!has_logged(node, "partition 0 is "),
              "%s logged a state without -debug", nodes[node]->name);
    }
}

/* Nothing is wrong with a node that hands over its partitions. It does not
 * return, so this test comes last. */
static void test_decommission_is_not_logged_as_a_problem(void **state) {
    (void)state;
    check(request_status(nodes[NODE1]->port, "DELETE",
                         "/_nodes/delete/node3") == 202,
          "cannot decommission node3");
    wait_for_log(NODE1, "node3 has left");
    check(
        has_logged(
            NODE1,
            "node3 evicted from 1 partition (moved to other nodes as planned)"),
        "node1 did not log the reason for the eviction");
}

#define logging_test(function) cmocka_unit_test_setup(function, setup)

int main(void) {
    const struct CMUnitTest tests[] = {
        logging_test(test_failure_eviction_return_and_promotion_are_logged),

        logging_test(test_discarded_records_are_logged),
        logging_test(test_partition_states_are_logged_only_with_debug),
        logging_test(test_decommission_is_not_logged_as_a_problem),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, cluster_teardown);
}
