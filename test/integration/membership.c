/* Nodes join a cluster, are decommissioned and are force-removed. */

#include "../lib/workload.h"

#include "../../ring.c"

enum {
    DEFAULT_PARTITIONS = 256,
    DEFAULT_REPLICAS = 3,
    EXIT_REMOVED = 2 /* The exit code of a node that has left the cluster. */
};

/* ---- Helpers */

/* Send the request to remove the node `name` to the node `via`, and return the
 * status. `headers` may be NULL. */
static int request_removal(int via, const char *name, const char *query,
                           const char *headers) {
    struct client c = client_make(nodes[via]->port);
    char target[MAX_PATH];

    snprintf(target, sizeof target, "/_nodes/delete/%s%s", name, query);
    int status = client_request(&c, "DELETE", target, headers, NULL, 0);
    client_free(&c);
    return status;
}

static void check_removal(int via, const char *name, const char *query,
                          const char *headers, int expected_status) {
    int status = request_removal(via, name, query, headers);

    check(status == expected_status, "removing %s%s: expected %d, got %d", name,
          query, expected_status, status);
}

/* Return a client that holds a node's response to GET /_cluster_status. */
static struct client fetch_cluster_status(int node) {
    struct client c = client_make(nodes[node]->port);
    int status = client_request_text(&c, "GET", "/_cluster_status", NULL);

    check(status == 200, "GET /_cluster_status: %d", status);
    return c;
}

/* Wait until `text` occurs `count` times in NODE1's /_cluster_status. */
static void wait_for_status_count(const char *text, size_t count) {
    struct client c = client_make(nodes[NODE1]->port);

    wait_until(
        client_request_text(&c, "GET", "/_cluster_status", NULL) == 200 &&
            text_count(c.body, text) == count,
        TIMEOUT_MS, "expected \"%s\" %zu times in: %s", text, count, c.body);
    client_free(&c);
}

static void check_partition_counts(const char *status, const char *name,
                                   int stored, int led) {
    const char *list = strstr(status, "\"nodes\"");
    const char *entry = list != NULL ? strstr(list, name) : NULL;

    check(number_after(entry, "\"partitions\"") == stored,
          "%s should store %d partitions: %s", name, stored, status);
    check(number_after(entry, "\"leads\"") == led,
          "%s should lead %d partitions: %s", name, led, status);
}

/* Check that every running node stores and leads as many partitions as the ring
 * assigns to it. */
static void check_placement(void) {
    uint8_t assigned[DEFAULT_PARTITIONS * DEFAULT_REPLICAS];
    struct ring_member members[MAX_NODES];
    int stored[MAX_NODES] = {0}, led[MAX_NODES] = {0};
    unsigned member_count = 0;
    int last_node = 0;

    for (int node = 0; node < MAX_NODES; node++) {
        if (!node_is_running(node))
            continue;
        members[member_count++] =
            (struct ring_member){nodes[node]->name, RELAY_HOST};
        last_node = node;
    }
    unsigned replicas = ring_assign(members, member_count, DEFAULT_PARTITIONS,
                                    DEFAULT_REPLICAS, assigned);
    for (unsigned partition = 0; partition < DEFAULT_PARTITIONS; partition++) {
        const uint8_t *replica_set = &assigned[partition * replicas];

        led[replica_set[0]]++;
        for (unsigned rank = 0; rank < replicas; rank++)
            stored[replica_set[rank]]++;
    }

    struct client c = fetch_cluster_status(last_node);
    for (unsigned i = 0; i < member_count; i++)
        check_partition_counts(c.body, members[i].name, stored[i], led[i]);
    client_free(&c);
}

/* Wait until a decommissioned node has exited and the other nodes have taken
 * over its partitions. */
static void wait_for_departure(int node) {
    int exit_code = process_wait(nodes[node]->pid, STABLE_TIMEOUT_MS);

    check(exit_code == EXIT_REMOVED, "%s: exit code %d", nodes[node]->name,
          exit_code);
    nodes[node]->pid = 0;
    relay_close(node);
    workload_set_target(node, false);
    cluster_wait_stable();
    check_placement();
}

/* ---- A cluster with etcd sidecars */

/* List the sample keys through each node. */
static void check_listing_is_complete(void) {
    for (int node = 0; node < MAX_NODES; node++) {
        if (!node_is_running(node))
            continue;
        char *keys = list_keys(nodes[node]->port, "&prefix=sample/");
        check(text_count(keys, "\n") == SAMPLE_KEYS,
              "expected %d keys, got:\n%s", SAMPLE_KEYS, keys);
        free(keys);
    }
}

static void test_removing_an_unknown_node_is_404(void **state) {
    (void)state;
    check_removal(NODE2, "nobody", "", NULL, 404);
}

static void test_join_and_decommission_cause_no_errors(void **state) {
    enum { REQUESTS_WITH_FIVE_NODES = 1000 };

    (void)state;
    check(sample_keys_write(NODE1), "cannot write the sample keys");
    workload_start();

    print_step("node4 and node5 join");
    for (int node = NODE4; node <= NODE5; node++) {
        sidecar_cluster_add(node);
        node_start(node);
        server_wait_ready(nodes[node]);
        workload_set_target(node, true);
    }
    cluster_wait_stable();
    check_placement();
    workload_run(REQUESTS_WITH_FIVE_NODES);

    print_step("node1 is decommissioned");
    workload_expect_shutdown(node_bit(NODE1));
    check_removal(NODE2, "node1", "", NULL, 202);
    wait_for_departure(NODE1);
    workload_finish();
    check_listing_is_complete();
}

/* ---- A cluster with an external etcd and a secret */

static void test_removal_requires_the_secret(void **state) {
    (void)state;
    check_removal(NODE1, "node2", "", NULL, 403);
    check_removal(NODE1, "node2", "", "Authorization: Bearer open\r\n", 403);
}

/* Decommission NODE3, unless an earlier test has done so. */
static void shrink_to_two_nodes(void) {
    if (!node_is_running(NODE3))
        return;
    check_removal(NODE1, "node3", "", AUTHORIZATION, 202);
    wait_for_departure(NODE3);
}

/* Removing one of two replicas while it is down could lose data, so it takes
 * ?force. Until then, an empty directory cannot take over the node's name,
 * because the real disk may simply not be mounted. */
static void test_lost_replica_is_removed_only_by_force(void **state) {
    (void)state;
    shrink_to_two_nodes();
    node_kill(NODE2);
    server_wait_response(nodes[NODE1], "/sample/1", 503, "node2", TIMEOUT_MS);
    check_removal(NODE1, "node2", "", AUTHORIZATION, 409);

    node_erase_data(NODE2);
    node_start(NODE2);
    server_wait_response(nodes[NODE2], "/_ready", 503, "mount", TIMEOUT_MS);
    wait_for_status_count("node2", 1);

    check_removal(NODE1, "node2", "?force", AUTHORIZATION, 202);
    cluster_wait_stable();
    check(sample_keys_read(NODE1), "the surviving replica lost data");
}

/* While etcd is down, each node accepts the request to decommission the other.
 * No node is left to take over the data, so both must keep serving it. */
static void test_data_stays_if_every_node_is_decommissioned(void **state) {
    /* Partitions begin to move when the view has been unchanged for 500 ms. */
    enum { OBSERVATION_MS = 1000 };

    (void)state;
    shrink_to_two_nodes();
    server_kill(etcd);
    check_removal(NODE2, "node1", "", AUTHORIZATION, 202);
    check_removal(NODE1, "node2", "", AUTHORIZATION, 202);
    etcd_start();
    wait_for_status_count("Leaving", 2);

    sleep_ms(OBSERVATION_MS);
    check(sample_keys_read(NODE1), "cannot read the sample keys");
    check(sample_keys_write(NODE1), "cannot write the sample keys");
}

int main(void) {
    /* The last test of each group leaves its cluster unfit for the others. */
    const struct CMUnitTest with_sidecars[] = {
        sidecar_cluster_test(test_removing_an_unknown_node_is_404),
        sidecar_cluster_test(test_join_and_decommission_cause_no_errors),
    };
    const struct CMUnitTest with_external_etcd[] = {
        external_etcd_test(test_removal_requires_the_secret),
        external_etcd_test(test_lost_replica_is_removed_only_by_force),
        external_etcd_test(test_data_stays_if_every_node_is_decommissioned),
    };

    sandbox_prefer_memory(1);
    harness_init(600);
    int failed = cmocka_run_group_tests(with_sidecars, NULL, cluster_teardown);
    failed +=
        cmocka_run_group_tests(with_external_etcd, NULL, cluster_teardown);
    return failed;
}
