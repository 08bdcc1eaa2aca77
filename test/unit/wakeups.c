/*
 * No write waits for a timer tick. A delay of one tick is too short for a timed
 * test to detect reliably, so these tests call the server's functions. They
 * append a record, and then step only the partitions that have been scheduled.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include "../lib/server_state.h"

#include <setjmp.h>

#include <cmocka.h>

static const struct replica_set only_us = {7, 1, {0}};
static struct view view;
static struct partition partition;
static struct log *the_log;

/* Make this node the leader of one active partition with an unnamed log. */
static int set_up_leader(void **state) {
    char path[] = "/tmp/estoraje-wakeups-XXXXXX";

    (void)state;
    server_state_reset();
    current_view = &view;
    loop.step_deadline = UINT64_MAX;
    partition = (struct partition){.replicas = &only_us,
                                   .state = PARTITION_ACTIVE,
                                   .is_log_verified = true};
    the_log = server_state_set_partition(&partition);
    the_log->fd = mkstemp(path);
    unlink(path);
    return pipe(workers.job_pipe);
}

static int tear_down_leader(void **state) {
    (void)state;
    buf_free(&write_buffer);
    log_forget_records(the_log);
    return 0;
}

static void append_record(void) {
    assert_true(
        leader_append_deletion(&partition, RECORD_TOMBSTONE, slice_of("key")));
}

static void test_durable_write_starts_its_sync_without_a_tick(void **state) {
    struct file_job *job;

    (void)state;
    sync_always = true;
    append_record();
    partitions_step();

    assert_true(the_log->has_job);
    assert_int_equal(read(workers.job_pipe[0], &job, sizeof job), sizeof job);
    assert_int_equal(job->last_version, partition.log->last_version);
    free(job);
}

/* The follower has not been sent the first record, so the leader cannot send
 * the second record directly. */
static void test_lagging_follower_gets_a_write_without_a_tick(void **state) {
    struct conn link = {.is_scheduled = true};

    (void)state;
    append_record();
    loop.is_partition_scheduled[0] = false;
    struct progress *progress =
        leader_add_follower(&partition.leader, 1, ROLE_LEARNER);
    progress->stream = (struct stream){STREAM_FLOWING, &link, 1};

    append_record();
    partitions_step();

    assert_int_equal(progress->sent_version, partition.log->last_version);
    buf_free(&link.out);
    buf_free(&read_buffer);
}

/* A heartbeat on the busy data link arrives after a later one on the heartbeat
 * link. The partition must not have to wait for yet another heartbeat. */
static void test_overtaken_heartbeat_does_not_delay_an_epoch(void **state) {
    const struct replica_set entered = {6, 2, {0, 1}};
    struct message heartbeat = {.type = MESSAGE_HEARTBEAT};

    (void)state;
    leases[1].granted_until = UINT64_MAX;
    view.number = only_us.epoch;
    assert_false(leases_allow_epoch(&entered, only_us.epoch));

    heartbeat.heartbeat.view_number = only_us.epoch;
    lease_grant(1, &heartbeat);
    heartbeat.heartbeat.view_number = entered.epoch;
    lease_grant(1, &heartbeat);
    assert_true(leases_allow_epoch(&entered, only_us.epoch));
}

#define LEADER_TEST(test) \
    cmocka_unit_test_setup_teardown(test, set_up_leader, tear_down_leader)

int main(void) {
    const struct CMUnitTest tests[] = {
        LEADER_TEST(test_durable_write_starts_its_sync_without_a_tick),
        LEADER_TEST(test_lagging_follower_gets_a_write_without_a_tick),
        LEADER_TEST(test_overtaken_heartbeat_does_not_delay_an_epoch),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
