/*
 * Malformed or unexpected input from etcd, another node or the disk must fail
 * safely. A real cluster cannot be made to produce such input on demand, so
 * these tests call the server's functions directly.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include "../lib/server_state.h"

#include <setjmp.h>

#include <cmocka.h>

static struct view *parse_view_with_status(const char *status) {
    char text[200];

    snprintf(text, sizeof text,
             "estoraje %d 1 9 2 3 3 1 0 0 7\n"
             "node 0 a b n1 127.0.0.1 8000 9000 zone %s 0 0\n"
             "7 0\n",
             DISK_FORMAT, status);
    return view_parse(slice_of(text));
}

static void test_unknown_member_status_is_rejected(void **state) {
    struct view *valid = parse_view_with_status("Leaving");

    (void)state;
    assert_non_null(valid);
    assert_int_equal(valid->members[0].status, MEMBER_LEAVING);
    free(valid);
    assert_null(parse_view_with_status("Sleeping"));
}

/* A view can name a generation of etcd, but no member that runs it. */
static void test_etcd_without_members_is_not_called(void **state) {
    (void)state;
    server_state_reset();
    etcd_step();
    assert_int_equal(etcd->call, CALL_NONE);
}

/* The body of an error is not verified. If it looks like a record, the value
 * may extend beyond the body. */
static void test_error_is_not_taken_for_a_chunk(void **state) {
    struct conn conn = {.kind = CONN_CLIENT,
                        .is_scheduled = true,
                        .client = {.state = CLIENT_DOWNLOAD, .value_end = 100}};
    struct record record = {.value = slice_of("value")};
    struct buf encoded = {0};

    (void)state;
    server_state_reset();
    record_encode(&encoded, &record);
    struct result result = {.outcome = OUTCOME_ABSENT,
                            .body = {encoded.data, RECORD_HEADER_SIZE}};
    download_handle_chunk(&conn, &result);
    assert_int_equal(conn.out.len, 0);
    assert_true(conn.is_dead);
    buf_free(&encoded);
}

static void test_malformed_result_does_not_repeat_a_write(void **state) {
    struct conn origin = {.kind = CONN_LINK_INBOUND, .is_scheduled = true};
    struct conn link = {.kind = CONN_LINK_OUTBOUND};
    struct request write_request = {.kind = REQUEST_WRITE,
                                    .state = REQUEST_FORWARDED,
                                    .is_from_peer = true,
                                    .origin = &origin,
                                    .forwarding = {.id = 1, .link = &link}};
    struct message message = {.type = MESSAGE_RESULT};

    (void)state;
    server_state_reset();
    requests.items = &write_request;
    requests.count = 1;
    message.id = 1;
    message.result.outcome = OUTCOME_COUNT;
    handle_result(&message);
    assert_int_equal(server_state_sent_outcome(&origin), OUTCOME_UNKNOWN);
}

/* This can happen after etcd has been restored from an old snapshot. */
static void test_reused_epoch_resets_the_partition(void **state) {
    static struct view view = {
        .replica_sets = {{.epoch = 7, .count = 2, .slots = {1, 0}}}};
    const struct replica_set previous = {
        .epoch = 7, .count = 2, .slots = {0, 1}};
    struct partition partition = {.replicas = &previous};

    (void)state;
    server_state_reset();
    server_state_set_partition(&partition);
    current_view = &view;
    partition_begin_epoch(&partition);
    assert_int_equal(partition.leader.follower_count, 1);
    partition_apply_view(&partition);
    assert_int_equal(partition.leader.follower_count, 0);
}

static void test_record_with_the_highest_version_is_rejected(void **state) {
    struct record record = {.version = UINT64_MAX};
    struct buf encoded = {0};

    (void)state;
    server_state_reset();
    record_encode(&encoded, &record);
    assert_false(record_decode(buf_slice(&encoded), &record));
    buf_free(&encoded);
}

static void test_unreadable_record_is_not_taken_for_committed(void **state) {
    static struct partition partition;
    struct record record = {.version = 5, .key = slice_of("key")};
    struct request request = {.kind = REQUEST_READ, .partition = &partition};
    struct buf encoded = {0};

    (void)state;
    server_state_reset();
    loop.step_deadline = UINT64_MAX;

    /* The log has no file, so every read fails. */
    struct log *log = server_state_set_partition(&partition);
    record_encode(&encoded, &record);
    log_index_record(log, &record);
    request.hash = key_hash(record.key);
    read_evaluate(&request);
    assert_int_equal(request.evaluation.version, record.version);
    log_forget_records(log);
    buf_free(&read_buffer);
    buf_free(&encoded);
}

static void append_record(struct log *log, uint64_t version) {
    struct record record = {.key = slice_of("key")};
    struct buf encoded = {0};

    record_encode(&encoded, &record);
    record.version = version;
    record_stamp(&record);
    assert_int_equal(log_append(log, &record), 0);
    buf_free(&encoded);
}

/* The answer to an earlier FETCH can arrive late, on the other link. The follower
 * may have stored and acknowledged records in the meantime. */
static void test_late_resync_discards_nothing(void **state) {
    static const struct replica_set replicas = {
        .epoch = 1, .count = 2, .slots = {1, 2}};
    static struct partition partition = {.replicas = &replicas};
    struct conn link = {.kind = CONN_LINK_OUTBOUND};
    struct message message = {.type = MESSAGE_RESYNC, .id = 1};
    FILE *file = tmpfile();

    (void)state;
    server_state_reset();
    assert_non_null(file);
    struct log *log = server_state_set_partition(&partition);
    partition.follower.stream = (struct stream){STREAM_FLOWING, &link, 2};
    log->fd = fileno(file);
    append_record(log, 1);
    partition_on_message(&partition, &link, 1, &message);
    assert_int_equal(log->state.last_version, 1);
    assert_int_equal(partition.follower.stream.state, STREAM_FLOWING);
    log_forget_records(log);
    fclose(file);
}

/* The followers would reject such a record, so it could never be committed. */
static void
test_forwarded_write_with_a_corrupt_value_is_rejected(void **state) {
    static const struct replica_set replicas = {.epoch = 1, .count = 1};
    static struct partition partition = {.replicas = &replicas,
                                         .state = PARTITION_ACTIVE};
    struct write_payload payload = {
        .record = {.key = slice_of("key"), .value = slice_of("value")}};
    struct conn link = {.is_scheduled = true};
    struct request request = {.kind = REQUEST_WRITE,
                              .partition = &partition,
                              .is_from_peer = true,
                              .origin = &link};
    struct buf body = {0};
    FILE *file = tmpfile();

    (void)state;
    server_state_reset();
    disk.free_bytes = UINT32_MAX;
    assert_non_null(file);
    struct log *log = server_state_set_partition(&partition);
    log->fd = fileno(file);
    write_payload_encode(&body, &payload);
    request.origin_body = buf_slice(&body);

    body.data[body.len - 1] ^= 1;
    request_execute(&request);
    assert_int_equal(server_state_sent_outcome(&link), OUTCOME_UNAVAILABLE);
    assert_int_equal(log->state.last_version, 0);

    body.data[body.len - 1] ^= 1;
    request_execute(&request);
    assert_int_equal(request.state, REQUEST_APPENDED);
    log_forget_records(log);
    buf_free(&body);
    fclose(file);
}

/* A former leader may get newer records before it looks at its request
 * again. */
static void test_discarded_write_is_not_acknowledged(void **state) {
    static const struct replica_set replicas = {
        .epoch = 2, .count = 2, .slots = {1, 0}};
    static struct partition partition = {.replicas = &replicas};
    struct request request = {.kind = REQUEST_WRITE,
                              .state = REQUEST_APPENDED,
                              .partition = &partition,
                              .evaluation.version = 5};
    struct conn link = {.is_scheduled = true};
    const struct message resync = {.type = MESSAGE_RESYNC};

    (void)state;
    server_state_reset();
    struct log *log = server_state_set_partition(&partition);
    log->state.last_version = 5;
    assert_false(request_is_invalidated(&request));

    partition.follower.stream = (struct stream){STREAM_REQUESTED, &link, 1};
    follower_on_resync(&partition, &resync);
    buf_free(&link.out);
    log->state.last_version = 6;
    assert_true(request_is_invalidated(&request));
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_unknown_member_status_is_rejected),
        cmocka_unit_test(test_etcd_without_members_is_not_called),
        cmocka_unit_test(test_error_is_not_taken_for_a_chunk),
        cmocka_unit_test(test_malformed_result_does_not_repeat_a_write),
        cmocka_unit_test(test_reused_epoch_resets_the_partition),
        cmocka_unit_test(test_record_with_the_highest_version_is_rejected),
        cmocka_unit_test(test_unreadable_record_is_not_taken_for_committed),
        cmocka_unit_test(test_late_resync_discards_nothing),
        cmocka_unit_test(test_discarded_write_is_not_acknowledged),
        cmocka_unit_test(test_forwarded_write_with_a_corrupt_value_is_rejected),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
