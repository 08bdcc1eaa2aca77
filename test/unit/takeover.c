/*
 * When ?force removes the last replica of a partition, the first node to
 * propose itself takes over. These tests check that a node with a worse log
 * leaves the others a head start. Real nodes would only show who won the race.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include "../lib/server_state.h"

#include <setjmp.h>

#include <cmocka.h>

/* We are in slot 0, and we are the preferred leader. */
enum { LOST_SLOT = 1, LEADERS_LAST_VERSION = 100 };

static struct partition partition;

static int set_up_lost_partition(void **state) {
    static struct view view;

    (void)state;
    server_state_reset();
    partition = (struct partition){0};
    server_state_set_partition(&partition);
    view.members[LOST_SLOT].status = MEMBER_FORCED;
    current_view = &view;
    ring.replica_count = 1;
    runtime = 2 * PEER_TIMEOUT_MS;
    logs->resync_version = LEADERS_LAST_VERSION;
    return 0;
}

/* Return how long after ?force we take over, if our log ends at a version. */
static uint64_t takeover_delay_ms(uint64_t last_version) {
    enum { LIMIT_MS = 60000 };
    struct replica_set next = {.count = 1, .slots = {LOST_SLOT}};

    logs->state.last_version = last_version;
    for (now = 0; now < LIMIT_MS; now++) {
        plan_forced_takeover(&partition, &next);
        if (next.slots[0] == my_slot)
            break;
    }
    assert_true(now < LIMIT_MS);
    return now;
}

static void test_finished_copy_takes_over_at_once(void **state) {
    (void)state;
    assert_int_equal(takeover_delay_ms(LEADERS_LAST_VERSION), 0);
}

static void test_unfinished_copy_waits_for_a_finished_one(void **state) {
    (void)state;
    assert_true(takeover_delay_ms(LEADERS_LAST_VERSION - 1) > HEARTBEAT_MS);
}

static void test_empty_log_waits_for_an_unfinished_copy(void **state) {
    (void)state;
    assert_true(takeover_delay_ms(0) > takeover_delay_ms(1) + HEARTBEAT_MS);
}

#define takeover_test(function) \
    cmocka_unit_test_setup(function, set_up_lost_partition)

int main(void) {
    const struct CMUnitTest tests[] = {
        takeover_test(test_finished_copy_takes_over_at_once),
        takeover_test(test_unfinished_copy_waits_for_a_finished_one),
        takeover_test(test_empty_log_waits_for_an_unfinished_copy),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
