/* A node refuses to start if a log is missing or corrupt. -salvage makes the
 * directory usable again and reports what was lost. */

#include "../lib/storage.h"

enum { CHUNK_BYTES = 256 << 10 }; /* The server's chunk size. */

/* Run -salvage and return its report, which is valid until the next command. */
static const char *salvage(const struct server *node) {
    struct command_result result;

    run_salvage(&result, node->dir);
    check(result.exit_code == 0, "exit code %d: %s", result.exit_code,
          result.err);
    return result.out;
}

static void check_report(const char *report, const char *text) {
    check(strstr(report, text) != NULL, "expected \"%s\" in:\n%s", text,
          report);
}

/* ---- Missing logs */

/* Even an empty log is required, since nothing else says that it was empty. */
static void test_missing_log_prevents_startup(void **state) {
    struct server *node = standalone_new("node", 4);

    (void)state;
    standalone_start(node);
    server_kill(node);
    run_in_data_dir(node, "rm 002.log");
    check_startup_fails(node, "002.log is missing");

    /* The failed start must not have created the file. */
    check_startup_fails(node, "-salvage");

    const char *report = salvage(node);
    check_report(report, "002.log: missing");
    standalone_start(node);
    server_stop(node);
}

static void test_directory_without_logs_prevents_startup(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    run_in_data_dir(node, "rm *.log");
    check_startup_fails(node, "000.log is missing");
}

static void test_emptied_log_prevents_startup(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    run_in_data_dir(node, ": >000.log");
    check_startup_fails(node, "000.log is corrupt");

    check_report(salvage(node), "000.log: corrupt at byte 0");
    standalone_start(node);
    check_request(node, "PUT", "/first", "first-again", 201);
    server_stop(node);
}

static void test_missing_identity_prevents_startup(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    run_in_data_dir(node, "rm view view.synced");
    check_startup_fails(node, "view.synced");
}

/* A cluster node may discard such a log, but this one has the only copy. */
static void test_zeroed_header_prevents_founding_a_cluster(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    run_in_data_dir(node,
                    "dd if=/dev/zero of=000.log bs=64 count=1 conv=notrunc");
    server_add_args(node, "-name a -initialCluster a=http://127.0.0.1:%d",
                    port_reserve_pair());
    check_startup_fails(node, "000.log is corrupt");
}

/* ---- Corrupt logs of a standalone node */

static void test_intact_log_is_not_changed(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    run_in_data_dir(node, "cp 000.log original");
    check(strstr(salvage(node), "000.log") == NULL, "a log was reported");
    run_in_data_dir(node, "cmp 000.log original; test ! -e 000.bad");
}

static void test_corrupt_value_affects_only_its_key(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    check_request(node, "PUT", "/middle", "middle-again", 204);
    check_request(node, "PUT", "/last", "last-again", 204);
    server_stop(node);
    corrupt_text(node, "middle-again");

    check_report(salvage(node), "a value of the key /middle is corrupt\n");
    standalone_start(node);
    check_value(node, "/first", "first-value");
    check_request(node, "GET", "/middle", NULL, 500);
    check_value(node, "/last", "last-again");
    check_request(node, "DELETE", "/middle", NULL, 204);
    check_request(node, "GET", "/middle", NULL, 404);
    server_stop(node);
}

/* The manifest of a large value is its last record, and ends with its size. */
static void test_corrupt_large_values_affect_only_their_keys(void **state) {
    static const char marker[] = "in-the-second-chunk";
    struct server *node = start_node_with_three_keys();
    char *value = repeated_char('L', 3 * CHUNK_BYTES);

    (void)state;
    memcpy(value + CHUNK_BYTES, marker, strlen(marker));
    check_request(node, "PUT", "/bad-chunk", value, 201);
    check_request(node, "PUT", "/bad-manifest", value, 201);
    size_t manifest_end = (size_t)log_file_size(node, 0);
    check_request(node, "PUT", "/intact", value, 201);
    server_stop(node);
    corrupt_text(node, marker);
    file_flip_bit(log_file_path(node, 0), manifest_end - 1, 0);

    const char *report = salvage(node);
    check_report(report, "a part of a large value is corrupt");
    check_report(report, "a value of the key /bad-manifest is corrupt");
    standalone_start(node);
    check_request(node, "GET", "/bad-manifest", NULL, 500);
    check_value(node, "/intact", value);
    check_request(node, "GET", "/?list", NULL, 200);
    check_request(node, "DELETE", "/bad-chunk", NULL, 204);
    check_request(node, "DELETE", "/bad-manifest", NULL, 204);
    free(value);
    server_stop(node);
}

static void test_records_survive_a_corrupt_header(void **state) {
    enum { CLUSTER_ID_OFFSET = 8 };
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    file_flip_bit(log_file_path(node, 0), CLUSTER_ID_OFFSET, 0);
    check_startup_fails(node, "000.log is corrupt at byte 0");

    check_report(salvage(node), "000.log: corrupt at byte 0");
    standalone_start(node);
    check_value(node, "/first", "first-value");
    check_value(node, "/last", "last-value");
    server_stop(node);
}

static void test_dropped_bytes_are_saved_and_never_overwritten(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    server_stop(node);
    corrupt_text(node, "last");
    run_in_data_dir(node, "cp 000.log original");
    check_report(salvage(node), "000.log: corrupt at byte");
    run_in_data_dir(node, "test -s 000.bad; cp 000.bad first.bad; "
                          "cat 000.log 000.bad | cmp -i 64 - original");

    corrupt_text(node, "middle");
    run_in_data_dir(node, "cp 000.log original");
    salvage(node);
    run_in_data_dir(node, "tail -c +$(($(wc -c <000.log) + 1)) original | "
                          "cat first.bad - | cmp - 000.bad");

    standalone_start(node);
    check_value(node, "/first", "first-value");
    check_request(node, "PUT", "/middle", "middle-again", 201);
    server_stop(node);
}

/* tar notes a file's size before it reads the contents. If the node syncs in
 * between, the header in the archive promises records that are not there. */
static void test_copy_with_a_newer_header_becomes_usable(void **state) {
    struct server *node = start_node_with_three_keys();
    long noted_size = log_file_size(node, 0);

    (void)state;
    check_request(node, "PUT", "/middle", "middle-again", 204);
    server_stop(node);
    int result = truncate(log_file_path(node, 0), noted_size);
    check(result == 0, "cannot truncate the log: %s", strerror(errno));
    check_startup_fails(node, "-salvage");

    check_report(salvage(node), "000.log: corrupt at byte");
    standalone_start(node);
    check_value(node, "/first", "first-value");
    check_value(node, "/middle", "middle-value");
    check_value(node, "/last", "last-value");
    server_stop(node);
}

/* ---- Directories that must be left as they are */

static void test_directory_of_a_running_node_is_rejected(void **state) {
    struct server *node = start_node_with_three_keys();
    struct command_result result;

    (void)state;
    corrupt_text(node, "middle-value");
    run_salvage(&result, node->dir);
    check_command_error(&result, EXIT_FAILURE, "no other node is using it");
    run_in_data_dir(node, "test ! -e 000.bad");
    check_value(node, "/last", "last-value");
    server_stop(node);
}

static void test_mistyped_directory_is_not_created(void **state) {
    struct server *node = server_new("node");
    struct command_result result;

    (void)state;
    run_salvage(&result, node->dir);
    check_command_error(&result, EXIT_FAILURE, node->dir);
    check(file_size(node->dir) < 0, "%s was created", node->dir);
}

/* ---- A node in a cluster */

enum { NODE_COUNT = 3 };

/* Start a cluster and store three keys in it. */
static void start_cluster(struct server **nodes, int partitions) {
    etcd_start();
    for (int i = 0; i < NODE_COUNT; i++) {
        nodes[i] = member_new(i, partitions);
        server_start(nodes[i]);
        server_wait_ready(nodes[i]);
    }
    members_wait_stable(nodes, NODE_COUNT);
    check_request(nodes[0], "PUT", "/first", "first-value", 201);
    check_request(nodes[0], "PUT", "/middle", "middle-value", 201);
    check_request(nodes[0], "PUT", "/last", "last-value", 201);
}

static void check_record_count(const struct server *node, size_t expected) {
    struct command_result dump;

    run_command(&dump, "%s -dump %s", sandbox.binary, log_file_path(node, 0));
    check(text_count(dump.out, "\n") == expected, "expected %zu records:\n%s",
          expected, dump.out);
}

/* Start the first node, check that its own log has all keys, and stop it. */
static void check_first_node_catches_up(struct server *const *nodes) {
    server_start(nodes[0]);
    server_wait_ready(nodes[0]);
    members_wait_stable(nodes, NODE_COUNT);
    check_value(nodes[0], "/first?stale", "first-value");
    check_value(nodes[0], "/middle?stale", "middle-value");
    check_value(nodes[0], "/last?stale", "last-value");
    server_stop(nodes[0]);
}

static void test_salvaged_replica_fetches_what_it_lost(void **state) {
    enum { HORIZON_OFFSET = 24 };
    struct server *nodes[NODE_COUNT];

    (void)state;
    start_cluster(nodes, 1);
    struct server *node = nodes[0];
    server_stop(node);

    print_step("a missing log");
    run_in_data_dir(node, "rm 000.log");
    check_startup_fails(node, "000.log is missing");
    check_report(salvage(node), "000.log: missing");
    check_first_node_catches_up(nodes);

    print_step("a corrupt value, after which no record may be kept");
    corrupt_text(node, "middle-value");
    check_report(salvage(node), "000.log: corrupt at byte");
    check_record_count(node, 1);
    check_first_node_catches_up(nodes);

    print_step("a corrupt header, without which no record may be kept");
    run_in_data_dir(node, "rm 000.bad");
    file_flip_bit(log_file_path(node, 0), HORIZON_OFFSET, 0);
    check_startup_fails(node, "000.log is corrupt");
    check_report(salvage(node), "000.log: corrupt at byte 0");
    check_record_count(node, 0);
    check_first_node_catches_up(nodes);
}

/* Return the number of partitions that node2 is a replica of, according to
 * node0. */
static long partitions_on_last_node(struct server *const *nodes) {
    return member_field(nodes[0], nodes[2], "\"partitions\"");
}

/* Stop node2 and wait for its eviction, so that it returns as a learner. */
static void evict_last_node(struct server *const *nodes) {
    server_stop(nodes[2]);
    wait_until(partitions_on_last_node(nodes) == 0, TIMEOUT_MS,
               "node2 was not evicted");
}

/* A leader cannot send a corrupt log, so it declines leadership. Here both
 * replicas do, but each partition has an intact log on one of them. */
static void test_learner_catches_up_from_two_corrupt_replicas(void **state) {
    enum { PARTITIONS = 16, KEYS = 200 }; /* Every partition gets a key. */
    struct server *nodes[NODE_COUNT];

    (void)state;
    start_cluster(nodes, PARTITIONS);
    for (int i = 0; i < KEYS; i++)
        check_request(nodes[0], "PUT", numbered_key(i), "value", 201);
    evict_last_node(nodes);
    for (int partition = 0; partition < PARTITIONS; partition++) {
        const struct server *node = nodes[partition % 2];
        size_t last_byte = (size_t)log_file_size(node, partition) - 1;

        file_flip_bit(log_file_path(node, partition), last_byte, 0);
    }

    /* Reading makes both replicas notice, before the learner returns. */
    for (int i = 0; i < KEYS; i++) {
        check_value(nodes[0], numbered_key(i), "value");
        check_value(nodes[1], numbered_key(i), "value");
    }
    server_wait_response(nodes[0], "/_ready", 200, "node1", TIMEOUT_MS);
    server_wait_response(nodes[1], "/_ready", 200, "node0", TIMEOUT_MS);

    run_in_data_dir(nodes[2], "rm ???.log");
    salvage(nodes[2]);
    server_start(nodes[2]);
    wait_until(partitions_on_last_node(nodes) == PARTITIONS, TIMEOUT_MS,
               "node2 has caught up in only %ld partitions",
               partitions_on_last_node(nodes));
    members_wait_stable(nodes, NODE_COUNT);
    for (int i = 0; i < KEYS; i++)
        check_value(nodes[2], numbered_key(i), "value");
}

/* ---- Logs that a node discards by itself, although they may be the last copy
 * of their records */

/* Check that a node has logged a warning and kept the file "original". */
static void check_log_was_kept(const struct server *node, const char *warning) {
    run_in_data_dir(node, "cmp 000.bad original");
    char *log = server_log(node);
    check_report(log, warning);
    free(log);
}

static void test_log_with_a_zeroed_header_is_kept(void **state) {
    struct server *nodes[NODE_COUNT];

    (void)state;
    start_cluster(nodes, 1);
    server_stop(nodes[0]);
    run_in_data_dir(nodes[0],
                    "dd if=/dev/zero of=000.log bs=64 count=1 conv=notrunc; "
                    "cp 000.log original");
    check_first_node_catches_up(nodes);
    check_log_was_kept(nodes[0], "bytes of 000.log to 000.bad");
}

static void test_only_replica_refuses_an_emptied_log(void **state) {
    struct server *node = standalone_new("node", 4);

    (void)state;
    etcd_start();
    server_add_args(node, "-etcd %s", etcd_url);
    standalone_start(node);
    check_request(node, "PUT", "/key", "value", 201);
    server_stop(node);

    /* The logs that have no records must not look emptied. */
    standalone_start(node);
    server_stop(node);
    run_in_data_dir(node, ": >$(grep -l value ???.log)");
    check_startup_fails(node, ".log is corrupt at byte 0");
}

/* Both replicas lose their logs, so only the evicted node has the records. */
static void test_loss_of_the_last_copy_is_logged(void **state) {
    struct server *nodes[NODE_COUNT];

    (void)state;
    start_cluster(nodes, 1);
    evict_last_node(nodes);
    for (int i = 0; i < 2; i++) {
        server_stop(nodes[i]);
        run_in_data_dir(nodes[i], "rm 000.log");
        salvage(nodes[i]);
    }

    for (int i = 0; i < NODE_COUNT; i++)
        server_start(nodes[i]);
    members_wait_stable(nodes, NODE_COUNT);
    char *log = server_log(nodes[2]);
    check_report(log, "warning partition 0 needs a full resync");
    free(log);
}

/* The other two replicas are lost after node2's eviction. The two new nodes
 * change the ring, which then assigns node2 only some of its partitions. */
static void test_evicted_node_keeps_the_last_copy(void **state) {
    enum { PARTITIONS = 16, KEYS = 200 };
    struct server *nodes[NODE_COUNT];

    (void)state;
    start_cluster(nodes, PARTITIONS);
    for (int i = 0; i < KEYS; i++)
        check_request(nodes[0], "PUT", numbered_key(i), "value", 201);
    evict_last_node(nodes);
    server_kill(nodes[0]);
    server_kill(nodes[1]);

    struct server *survivors[] = {nodes[2], member_new(3, PARTITIONS),
                                  member_new(4, PARTITIONS)};
    for (int i = NODE_COUNT - 1; i >= 0; i--) {
        server_start(survivors[i]);
        wait_until(member_field(survivors[i], survivors[i], "\"leads\"") >= 0,
                   TIMEOUT_MS, "%s has not joined", survivors[i]->name);
    }
    check_request(nodes[2], "DELETE", "/_nodes/delete/node0?force", NULL, 202);
    check_request(nodes[2], "DELETE", "/_nodes/delete/node1?force", NULL, 202);
    members_wait_stable(survivors, NODE_COUNT);
    for (int i = 0; i < KEYS; i++)
        check_value(survivors[1], numbered_key(i), "value");
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_missing_log_prevents_startup),
        isolated_test(test_directory_without_logs_prevents_startup),
        isolated_test(test_emptied_log_prevents_startup),
        isolated_test(test_missing_identity_prevents_startup),
        isolated_test(test_zeroed_header_prevents_founding_a_cluster),
        isolated_test(test_intact_log_is_not_changed),
        isolated_test(test_corrupt_value_affects_only_its_key),
        isolated_test(test_corrupt_large_values_affect_only_their_keys),
        isolated_test(test_records_survive_a_corrupt_header),
        isolated_test(test_dropped_bytes_are_saved_and_never_overwritten),
        isolated_test(test_copy_with_a_newer_header_becomes_usable),
        isolated_test(test_directory_of_a_running_node_is_rejected),
        isolated_test(test_mistyped_directory_is_not_created),
        isolated_test(test_salvaged_replica_fetches_what_it_lost),
        isolated_test(test_learner_catches_up_from_two_corrupt_replicas),
        isolated_test(test_log_with_a_zeroed_header_is_kept),
        isolated_test(test_only_replica_refuses_an_emptied_log),
        isolated_test(test_evicted_node_keeps_the_last_copy),
        isolated_test(test_loss_of_the_last_copy_is_logged),
    };

    sandbox_prefer_memory(1);
    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
