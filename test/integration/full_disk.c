/* A node whose disk is full rejects writes with 507 and loses nothing. Reads
 * and deletes continue to work, and deletes free space. The disk is a small
 * tmpfs, and a test is skipped if it cannot mount one. */

#include "../lib/storage.h"

#include <sys/statvfs.h>

enum { DISK_MEGABYTES = 4, PARTITION_COUNT = 32, LARGEST_VALUE_BYTES = 100000 };

static struct server *start_node_on(const char *disk) {
    struct server *node = standalone_new("node", PARTITION_COUNT);

    server_add_args(node, "-dataPath %s/data", disk);
    standalone_start(node);
    return node;
}

static struct server *start_node_on_small_disk(void) {
    require_private_mounts();
    return start_node_on(mount_tmpfs(DISK_MEGABYTES));
}

/* Write values of one size to new keys, starting at number `key`, until a write
 * is rejected. Return the number of the rejected key. */
static int put_until_full(const struct server *node, int key,
                          size_t value_bytes) {
    struct client c = client_make(node->port);
    char *value = repeated_char('f', value_bytes);

    while (client_request_text(&c, "PUT", numbered_key(key), value) == 201)
        key++;
    check(c.status == 507, "expected 507, got %d: %s", c.status, c.body);
    check(text_is_one_line(c.body), "expected one line, got \"%s\"", c.body);
    client_free(&c);
    free(value);
    return key;
}

/* Write smaller and smaller values until not even one byte fits. Return the
 * number of keys that were stored. */
static int fill_disk(const struct server *node) {
    static const size_t sizes[] = {LARGEST_VALUE_BYTES, 10000, 1000, 1};
    int key_count = 0;

    for (size_t i = 0; i < sizeof sizes / sizeof sizes[0]; i++)
        key_count = put_until_full(node, key_count, sizes[i]);
    return key_count;
}

/* Check that the keys from `first` up to `end` exist, and that the earlier ones
 * and the rejected key `end` do not. */
static void check_stored_keys(const struct server *node, int first, int end) {
    for (int i = 0; i <= end; i++) {
        bool is_stored = i >= first && i < end;
        check_request(node, "GET", numbered_key(i), NULL,
                      is_stored ? 200 : 404);
    }
}

static void test_full_disk_rejects_writes_and_serves_reads(void **state) {
    enum { REPORT_TIMEOUT_MS = 5000 };
    struct server *node = start_node_on_small_disk();
    int key_count = fill_disk(node);

    (void)state;
    server_wait_response(node, "/_ready", 200, "degraded: ", REPORT_TIMEOUT_MS);
    check_request(node, "PUT", numbered_key(0), "other", 507);
    check_stored_keys(node, 0, key_count);
}

/* Delete all but the last few keys, and wait until compaction has freed enough
 * space for a new value. */
static void delete_keys_and_write_again(const struct server *node,
                                        int key_count) {
    enum { KEPT_KEYS = 10, NEW_VALUE_BYTES = 10 * LARGEST_VALUE_BYTES };
    int deleted_count = key_count - KEPT_KEYS;

    for (int i = 0; i < deleted_count; i++)
        check_request(node, "DELETE", numbered_key(i), NULL, 204);
    check_stored_keys(node, deleted_count, key_count);

    struct client c = client_make(node->port);
    char *value = repeated_char('x', NEW_VALUE_BYTES);
    wait_until(client_request_text(&c, "PUT", "/new", value) == 201, TIMEOUT_MS,
               "PUT still returns %d: %s", c.status, c.body);
    free(value);
    client_free(&c);
}

static void test_deletes_free_a_full_disk_after_a_crash(void **state) {
    struct server *node = start_node_on_small_disk();
    int key_count = fill_disk(node);

    (void)state;
    server_kill(node);
    standalone_start(node);
    check_stored_keys(node, 0, key_count);
    delete_keys_and_write_again(node, key_count);
    server_stop(node);
}

/* ---- Records that are hardly larger than their tombstones */

enum { LONG_KEY_BYTES = 1000, BATCH_KEYS = 100 };

/* Send a pipelined request without a body for each of BATCH_KEYS long keys,
 * starting at number `first`. Return how many got the expected status. */
static int request_batch(struct client *c, const char *method, int first,
                         int expected_status) {
    static char batch[BATCH_KEYS * (LONG_KEY_BYTES + 100)];
    char *end = batch;
    int count = 0;

    for (int i = 0; i < BATCH_KEYS; i++)
        end += sprintf(end, "%s /%0*d HTTP/1.1\r\nHost: h\r\n\r\n", method,
                       LONG_KEY_BYTES, first + i);
    check(client_send(c, batch, strlen(batch)), "cannot send a batch");
    for (int i = 0; i < BATCH_KEYS; i++)
        if (client_read_response(c, false) == expected_status)
            count++;
    return count;
}

/* Store long keys until one is rejected or there are `limit` of them. Return
 * the number of keys in the batches that were stored completely. */
static int put_long_keys(const struct server *node, int limit) {
    struct client c = client_make(node->port);
    int count = 0;

    check(client_connect(&c), "cannot connect");
    while (count < limit && request_batch(&c, "PUT", count, 201) == BATCH_KEYS)
        count += BATCH_KEYS;
    check(count >= limit || c.status == 507, "got %d: %s", c.status, c.body);
    client_free(&c);
    return count;
}

static void request_long_keys(const struct server *node, const char *method,
                              int first, int end, int expected_status) {
    struct client c = client_make(node->port);

    check(client_connect(&c), "cannot connect");
    for (int key = first; key < end; key += BATCH_KEYS)
        check(request_batch(&c, method, key, expected_status) == BATCH_KEYS,
              "%s failed near key %d; the last response was %d: %s", method,
              key, c.status, c.body);
    client_free(&c);
}

/* Delete the oldest third of the keys, and return the first that is left. */
static int delete_a_third(const struct server *node, int key_count) {
    int deleted_count = key_count / 3 / BATCH_KEYS * BATCH_KEYS;

    request_long_keys(node, "DELETE", 0, deleted_count, 204);
    return deleted_count;
}

static void wait_until_writable(const struct server *node) {
    wait_until(request_status(node->port, "PUT", "/new") / 100 == 2, TIMEOUT_MS,
               "the disk is still full");
}

static void check_deletes_free_small_records(int partitions) {
    struct server *node = standalone_new("node", partitions);

    require_private_mounts();
    server_add_args(node, "-dataPath %s/data", mount_tmpfs(32));
    standalone_start(node);
    int key_count = put_long_keys(node, INT32_MAX);
    int first_kept = delete_a_third(node, key_count);

    wait_until_writable(node);
    request_long_keys(node, "GET", first_kept, key_count, 200);
    server_stop(node);
}

static void test_deletes_free_small_records_in_many_logs(void **state) {
    (void)state;
    check_deletes_free_small_records(256);
}

static void test_deletes_free_small_records_in_one_log(void **state) {
    (void)state;
    check_deletes_free_small_records(1);
}

/* ---- Learners */

enum { MEMBER_MEGABYTES = 16 };

/* Start a member with a small disk of its own, and store that disk's path. */
static struct server *start_member_on_small_disk(int number, int partitions,
                                                 char disk[MAX_PATH]) {
    struct server *node = member_new(number, partitions);

    require_private_mounts();
    strcpy(disk, mount_tmpfs(MEMBER_MEGABYTES));
    server_add_args(node, "-dataPath %s/data", disk);
    server_start(node);
    return node;
}

static long disk_free_bytes(const char *disk) {
    struct statvfs fs;

    check(statvfs(disk, &fs) == 0, "cannot examine %s", disk);
    return (long)(fs.f_bfree * fs.f_frsize);
}

/* The partitions of the fourth node do not fit on the other three. */
static void test_deletes_let_a_decommission_finish(void **state) {
    enum { NODES = 4, PARTITIONS = 64, KEYS = 16000 };
    struct server *nodes[NODES];
    char disks[NODES][MAX_PATH];

    (void)state;
    etcd_start();
    for (int i = 0; i < NODES; i++) {
        nodes[i] = start_member_on_small_disk(i, PARTITIONS, disks[i]);
        server_wait_ready(nodes[i]);
    }
    members_wait_stable(nodes, NODES);
    check(put_long_keys(nodes[0], KEYS) == KEYS, "the disks are too small");

    check_request(nodes[0], "DELETE", "/_nodes/delete/node3", NULL, 202);
    for (int i = 0; i < NODES - 1; i++)
        server_wait_response(nodes[i], "/_metrics", 200,
                             "\nestoraje_disk_full 1", TIMEOUT_MS);
    int first_kept = delete_a_third(nodes[0], KEYS);

    members_wait_stable(nodes, NODES - 1);
    wait_until_writable(nodes[0]);
    request_long_keys(nodes[0], "GET", first_kept, KEYS, 200);
}

/* The learner's disk is too small, so its copy stays unfinished. */
static void test_learner_stops_before_its_disk_is_used_up(void **state) {
    enum { KEYS = 9000 }; /* Two thirds of them fit, along with a copy. */
    struct server *nodes[2];
    char disk[MAX_PATH], last_key[LONG_KEY_BYTES + sizeof "/?stale"];

    (void)state;
    etcd_start();
    nodes[0] = member_new(0, 1);
    standalone_start(nodes[0]);
    put_long_keys(nodes[0], KEYS);
    nodes[1] = start_member_on_small_disk(1, 1, disk);
    server_wait_log(nodes[0], "the disk of node node1 is full");

    print_step("?stale must not deny that the last key exists");
    sprintf(last_key, "/%0*d?stale", LONG_KEY_BYTES, KEYS - 1);
    check_request(nodes[1], "GET", last_key, NULL, 503);
    server_kill(nodes[1]);
    server_start(nodes[1]);
    server_wait_response(nodes[1], "/_metrics", 200, "\nestoraje_disk_full 1",
                         TIMEOUT_MS);
    check_request(nodes[1], "GET", last_key, NULL, 503);
    check(disk_free_bytes(disk) > (MEMBER_MEGABYTES << 20) / 3,
          "only %ld bytes are free", disk_free_bytes(disk));

    delete_a_third(nodes[0], KEYS);
    members_wait_stable(nodes, 2);
    check_request(nodes[1], "GET", last_key, NULL, 200);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_full_disk_rejects_writes_and_serves_reads),
        isolated_test(test_deletes_free_a_full_disk_after_a_crash),
        isolated_test(test_deletes_free_small_records_in_many_logs),
        isolated_test(test_deletes_free_small_records_in_one_log),
        isolated_test(test_deletes_let_a_decommission_finish),
        isolated_test(test_learner_stops_before_its_disk_is_used_up),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
