/*
 * A node that has just started does not evict anyone for a while, in case the
 * whole cluster is booting. That must not delay failover in a running cluster.
 * The critical moment lasts only milliseconds, so these tests set it up by
 * calling the server's functions.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include "../lib/server_state.h"

#include <setjmp.h>

#include <cmocka.h>

/* We are in slot 0, and the node in slot 2 is unreachable. */
static const struct replica_set without_us = {7, 2, {1, 2}};
static const struct replica_set led_by_us = {8, 3, {0, 1, 2}};

static struct partition partition;

static int set_up_started_node(void **state) {
    static struct view view;

    (void)state;
    server_state_reset();
    partition = (struct partition){0};
    server_state_set_partition(&partition);
    current_view = &view;
    cluster.replication_factor = 3;
    runtime = 2 * PEER_TIMEOUT_MS;
    peers[1].last_heard_runtime = runtime;
    return 0;
}

/* Return how many replicas remain if we become the leader and plan a view. */
static unsigned replicas_after_evictions(void) {
    struct replica_set next = led_by_us;

    partition.replicas = &led_by_us;
    partition_begin_epoch(&partition);
    plan_replica_set(&partition, &next);
    return next.count;
}

static void test_booting_node_waits_for_a_missing_replica(void **state) {
    (void)state;
    assert_int_equal(replicas_after_evictions(), 3);
}

static void test_promoted_learner_evicts_at_once(void **state) {
    (void)state;
    partition.replicas = &without_us;
    partition_begin_epoch(&partition);
    assert_int_equal(replicas_after_evictions(), 2);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(test_booting_node_waits_for_a_missing_replica,
                               set_up_started_node),
        cmocka_unit_test_setup(test_promoted_learner_evicts_at_once,
                               set_up_started_node),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
