/*
 * Malformed input from etcd, another node or the disk must fail safely. A
 * correct cluster never produces such input, so these tests call the server's
 * functions directly.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include <setjmp.h>

#include <cmocka.h>

static struct view *parse_view_with_status(const char *status) {
    char text[200];

    snprintf(text, sizeof text,
             "estoraje 2 1 2 3 3 1 7\n"
             "node 0 a b n1 127.0.0.1 8000 9000 zone %s\n"
             "7 0\n",
             status);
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

static void test_malformed_result_does_not_repeat_a_write(void **state) {
    static struct node local_node;
    struct conn client = {.kind = CONN_CLIENT};
    struct conn link = {.kind = CONN_LINK_OUTBOUND};
    struct request write_request = {.kind = REQUEST_WRITE,
                                    .state = REQUEST_FORWARDED,
                                    .origin = &client,
                                    .forwarding = {.id = 1, .link = &link}};
    struct message message = {.type = MESSAGE_RESULT};

    (void)state;
    node = &local_node;
    node->requests.items = &write_request;
    node->requests.count = 1;
    message.result.request_id = 1;
    message.result.status = 504; /* An error must have a message. */
    handle_result(&link, &message);
    assert_false(request_can_retry(&write_request));
}

/* This can happen after etcd has been restored from an old snapshot. */
static void test_reused_epoch_resets_the_partition(void **state) {
    static struct node local_node;
    static struct view view = {
        .replica_sets = {{.epoch = 7, .count = 2, .slots = {1, 0}}}};
    const struct replica_set previous = {
        .epoch = 7, .count = 2, .slots = {0, 1}};
    struct partition partition = {.replicas = &previous};

    (void)state;
    node = &local_node;
    node->view = &view;
    partition_begin_epoch(&partition);
    assert_int_equal(partition.leader.follower_count, 1);
    partition_apply_view(&partition);
    assert_int_equal(partition.leader.follower_count, 0);
}

static void test_unknown_identity_state_is_rejected(void **state) {
    static struct node local_node;
    struct buf text = {0};

    unsigned format;

    (void)state;
    node = &local_node;
    buf_printf(&text, "estoraje 2 1 2 3 3 1 a unknown\n");
    buf_printf(&text, "%" PRIx64 "\n", checksum(text.data, text.len, 0));
    assert_int_equal(identity_parse((const char *)text.data, &format),
                     IDENTITY_NONE);
    buf_free(&text);
}

static void test_unreadable_record_is_not_taken_for_committed(void **state) {
    static struct node local_node = {.partition_count = 1};
    struct record record = {.version = 5, .key = slice_of("key")};
    struct request request = {.kind = REQUEST_READ};
    struct buf encoded = {0};
    struct log log;

    (void)state;
    node = &local_node;
    node->requests.sweep_started_at = now_ms();
    log_init(&log, 0, "log"); /* It has no file, so every read fails. */
    record_encode(&encoded, &record);
    log_index_record(&log, &record);
    request.hash = key_hash(record.key);
    read_evaluate(&log, &request);
    assert_int_equal(request.outcome.version, record.version);
    log_forget_records(&log);
    buf_free(&encoded);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_unknown_member_status_is_rejected),
        cmocka_unit_test(test_malformed_result_does_not_repeat_a_write),
        cmocka_unit_test(test_reused_epoch_resets_the_partition),
        cmocka_unit_test(test_unknown_identity_state_is_rejected),
        cmocka_unit_test(test_unreadable_record_is_not_taken_for_committed),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
