/*
 * space.c - Compaction, tombstones, and disks that fill up.
 *
 * Space may take minutes to come back. While a test waits for that, it switches
 * on the fault fast-clock, and the node sees a minute pass in each second.
 */
#include "harness.h"

#include <limits.h>
#include <sys/statvfs.h>

/* Return the size of all files in the directory of node "a". */
static size_t directory_bytes(void) {
    shell("du -Lbs a >size 2>/dev/null");
    return strtoul(file_read("size", NULL), NULL, 10);
}

/* ---- Compaction */

TEST_CASE(overwritten_and_deleted_values_give_their_space_back) {
    struct node *node = node_run("");
    char *value = repeated('v', MIB);

    http_expect_many(node->port, "PUT /gone", "1", 300, 200);
    http_expect_many(node->port, "DELETE /gone", NULL, 300, 200);
    http_expect_many(node->port, "PUT /kept", "1", 300, 200);
    for (int i = 0; i < 30; i++) {
        value[0] = (char)('A' + i);
        http_expect(node->port, "PUT /key", "", value, 200);
    }
    WAIT_UNTIL(directory_bytes() < 4 * MIB);

    for (int start = 0; start < 2; start++) {
        http_expect_body(node->port, "/key", value);
        http_expect_many(node->port, "GET /gone", NULL, 300, 404);
        http_expect_many(node->port, "GET /kept", NULL, 300, 200);
        node_restart(node);
    }
    http_expect(node->port, "PUT /key", "", repeated('v', 10 * MIB), 200);
    http_expect(node->port, "DELETE /key", "", NULL, 200);
    WAIT_UNTIL(directory_bytes() < 2 * MIB);
}

/* The writes never pause, so a compaction has to finish among them. */
TEST_CASE(log_of_a_hot_key_is_compacted_while_it_is_written) {
    struct node *node = node_run("-sync second");
    const char *value = repeated('v', 4000);

    file_write("value", value, strlen(value));
    for (int i = 0; i < 4; i++)
        process_start("exec curl -s -T value '127.0.0.1:%d/hot?[1-9999999]'",
                      node->port);
    WAIT_UNTIL(node_io_bytes(node, "wchar") > 30 * MIB);
    WAIT_UNTIL(directory_bytes() < 3 * MIB);
    http_expect_body(node->port, "/hot", value);
}

/* The node is killed once before and once after the copy replaces the log. */
TEST_CASE(crash_during_compaction_loses_nothing_and_leaves_nothing) {
    const char *const faults[] = {"slow-read", "hanging-rename"};
    struct node *node = node_run("-sync second");
    const char *value = repeated('n', 4 * MIB);

    http_expect_many(node->port, "PUT /kept", "1", 300, 200);
    for (size_t i = 0; i < COUNT(faults); i++) {
        http_expect(node->port, "PUT /key", "", repeated('o', 16 * MIB), 200);
        node_fault(node, faults[i], true);
        http_start(node->port, "PUT /key", "", value);
        WAIT_UNTIL(shell("ls a | grep -Eqv 'log$|^(id|lock|view)$'") == 0 ||
                   directory_bytes() < 5 * MIB);
        node_kill(node);
        node_fault(node, faults[i], false);

        node_start(node);
        http_expect_body(node->port, "/key", value);
        http_expect_many(node->port, "GET /kept", NULL, 300, 200);
        WAIT_UNTIL(directory_bytes() < 5 * MIB);
    }
}

TEST_CASE(tombstones_go_and_then_an_idle_node_writes_nothing) {
    struct node *node = node_run("-sync second");

    http_expect(node->port, "PUT /kept", "", "1", 200);
    http_expect_many(node->port, "PUT /deleted", "1", 300, 200);
    http_expect_many(node->port, "DELETE /deleted", NULL, 300, 200);
    http_expect(node->port, "PUT /expired", "TTL: 1\r\n",
                repeated('v', 4 * MIB), 200);
    assert_true(node_metric(node, "keys") == 302);

    node_fault(node, "fast-clock", true);
    int64_t started_at = now_ms();
    WAIT_UNTIL(directory_bytes() < MIB);
    WAIT_UNTIL(node_metric(node, "keys") == 1);
    assert_in_range(now_ms() - started_at, 0, 15000);

    sleep_ms(200);
    size_t written = node_io_bytes(node, "wchar");
    sleep_ms(1000);
    assert_int_equal(node_io_bytes(node, "wchar"), written);

    /* The old values are still in the logs, and must not come back. */
    node_fault(node, "fast-clock", false);
    node_restart(node);
    http_expect_body(node->port, "/?list", "kept\n");
}

/* ---- A full disk */

/* Return a running node whose directory is on a tmpfs of 128 MiB. The tmpfs
 * belongs to another process's mount namespace, which /proc lets us reach. */
static struct node *node_on_small_disk(void) {
    if (shell("mkdir disk && unshare -rm mount -t tmpfs none disk") != 0)
        test_skip("unshare cannot mount a tmpfs");
    pid_t owner = process_start("exec unshare -rm sh -c 'mount -t tmpfs -o "
                                "size=128m none disk && touch mounted &&"
                                " exec sleep 600'");
    WAIT_UNTIL(access("mounted", F_OK) == 0);
    assert_int_equal(symlink(text("/proc/%d/cwd/disk", (int)owner), "a"), 0);
    return node_run("");
}

/* Let another program's file take all but so many MiB of the disk. */
static void disk_leave(size_t free_mib) {
    struct statvfs disk;

    assert_int_equal(statvfs("a", &disk), 0);
    MUST("fallocate -l %zu $(mktemp a/other.XXX)",
         (size_t)(disk.f_bavail * disk.f_frsize) - free_mib * MIB);
}

/* Write until the disk is full. Return how many keys, from number 0 on, have
 * certainly been stored. */
static int disk_fill(const struct node *node, const char *headers) {
    const char *value = repeated('v', 10000);
    int stored = http_many(node->port, "PUT /", headers, value, INT_MAX, 200);

    http_expect(node->port, "PUT /more", "", value, 507);
    assert_in_range(stored, 4000, 12000);
    return stored - stored % HTTP_BATCH;
}

/* The reserve is 64 MiB, and 16 MiB more for the largest log. */
TEST_CASE(reserve_is_kept_for_deletes_and_compaction) {
    struct node *node = node_on_small_disk();

    http_expect(node->port, "PUT /large", "", repeated('v', 16 * MIB), 200);
    disk_leave(82);
    sleep_ms(500); /* The node has time to measure the disk. */
    http_expect(node->port, "PUT /key", "", "1", 200);
    assert_int_equal(node_logged(node, "full"), 0);

    disk_leave(78);
    WAIT_UNTIL(node_metric(node, "disk_full") == 1);
    http_expect(node->port, "PUT /key", "", "2", 507);
    http_expect_many(node->port, "PUT /empty", "", 100, 507);
    http_expect_body(node->port, "/key", "1");

    /* Tombstones for absent keys would use up the reserve, and free nothing. */
    size_t log_bytes = (size_t)node_metric(node, "log_bytes");
    http_expect_many(node->port, "DELETE /absent", NULL, 100, 200);
    assert_int_equal((size_t)node_metric(node, "log_bytes"), log_bytes);
    http_expect(node->port, "DELETE /large", "", NULL, 200);

    WAIT_UNTIL(directory_bytes() < 40 * MIB);
    WAIT_UNTIL(node_metric(node, "disk_full") == 0);
    http_expect(node->port, "PUT /key", "", "3", 200);
    http_expect_body(node->port, "/?list", "key\n");
    assert_int_equal(node_logged(node, "full"), 1);
    MUST("tail -n 1 a.log | grep -q room");
}

TEST_CASE(full_disk_survives_a_crash_and_can_be_emptied) {
    struct node *node = node_on_small_disk();
    int count = disk_fill(node, "");

    node_restart(node);
    http_expect(node->port, "GET /more", "", NULL, 404);
    http_expect_many(node->port, "GET /", NULL, count, 200);
    http_expect_many(node->port, "DELETE /", NULL, count, 200);
    WAIT_UNTIL(directory_bytes() < 40 * MIB);
    WAIT_UNTIL(http_status(node->port, "PUT /more", "1") == 200);
}

TEST_CASE(expiry_empties_a_full_disk) {
    struct node *node = node_on_small_disk();

    disk_fill(node, "TTL: 60\r\n");
    node_fault(node, "fast-clock", true);
    WAIT_UNTIL(directory_bytes() < 40 * MIB);
    node_fault(node, "fast-clock", false);
    WAIT_UNTIL(http_status(node->port, "PUT /more", "1") == 200);
}

/* The log has garbage, but its copy does not fit. The node must not wear the
 * disk out by trying again and again. */
TEST_CASE(node_outlasts_a_program_that_takes_the_reserve) {
    struct node *node = node_on_small_disk();
    const char *value = repeated('n', 4 * MIB);

    http_expect(node->port, "PUT /key", "", repeated('o', 16 * MIB), 200);
    node_fault(node, "hanging-sync", true);
    http_start(node->port, "PUT /key", "", value);
    WAIT_UNTIL(directory_bytes() > 20 * MIB);
    node_kill(node);
    node_fault(node, "hanging-sync", false);
    MUST("find a/ -size +9k ! -name '*.log' -delete");
    disk_leave(2);

    node_start(node);
    sleep_ms(1000);
    assert_in_range(node_io_bytes(node, "wchar"), 0, 4 * MIB);
    disk_leave(0);
    http_expect(node->port, "PUT /more", "", value, 507);
    http_expect_body(node->port, "/key", value);

    MUST("rm a/other.*");
    WAIT_UNTIL(directory_bytes() < 5 * MIB);
    WAIT_UNTIL(http_status(node->port, "PUT /more", value) == 200);
}

/* Under a quota, a write fails although the disk reports free space. */
TEST_CASE(quota_fails_writes_until_it_is_raised) {
    struct node *node = node_run("");

    http_expect(node->port, "PUT /key", "", "1", 200);
    node_fault(node, "no-space", true);
    int status = http_status(node->port, "PUT /more", "2");
    EXPECT(status == 507 || status == 504, "the write got %d", status);
    http_expect_body(node->port, "/key", "1");
    node_fault(node, "no-space", false);
    WAIT_UNTIL(http_status(node->port, "PUT /more", "3") == 200);
}
