/* A node whose disk is full rejects writes with 507 and loses nothing. Reads
 * and deletes continue to work, and deletes free space. The disk is a small
 * tmpfs, and a test is skipped if it cannot mount one. */

#include "../lib/storage.h"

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

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_full_disk_rejects_writes_and_serves_reads),
        isolated_test(test_deletes_free_a_full_disk_after_a_crash),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
