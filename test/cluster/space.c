/*
 * space.c - Full disks, space that comes back, and idle clusters.
 *
 * These events take minutes, so the tests let the nodes' clocks run fast.
 */
#include "../support/cluster.h"

constexpr int MINUTE = 60;

/* ---- An idle cluster */

/* Return the sizes and times of the nodes' files, and etcd's revision. */
static char *disks_describe(const char *names) {
    return output(
        "curl -fsS 127.0.0.1:%d/v3/kv/range -d '{\"key\":\"AA==\"}' &&"
        " { stat -c '%%n %%s %%y' [%s]/* 2>&1 || true; }",
        etcd.port, names);
}

/* Return whether the nodes write nothing and send no values during several
 * walks. Each test has values of a MiB, and all other messages are far less. */
static bool stays_idle(const char *names) {
    char *disks = disks_describe(names);
    size_t bytes = cluster_io(names, "wchar:");

    pass_time(MINUTE);
    return cluster_io(names, "wchar:") - bytes < MIB &&
           strcmp(disks_describe(names), disks) == 0;
}

/* ---- Garbage and tombstones */

/* Each log may have twice its live data, and a MiB more. The tests leave a lot
 * of garbage in a few logs, and hardly any in the others. */
static bool has_at_most(const struct node *node, size_t live_bytes) {
    return node_metric(node, "log_bytes") < (double)(2 * live_bytes + 2 * MIB);
}

static bool all_have_keys(int count) {
    return node_metric(a, "keys") == count && node_metric(b, "keys") == count &&
           node_metric(c, "keys") == count;
}

/* Node c sleeps through the delete and the expiry, for much longer than a
 * tombstone is normally kept. It then returns with the old values. */
TEST_CASE(space_comes_back_and_deleted_keys_do_not) {
    struct batch deleted = {"/gone/deleted/", 4, 4 * MIB};
    struct batch kept = {"/kept/", 1, MIB};
    struct batch nothing = {.prefix = "/gone/"};

    cluster_start("abc");
    batch_put(a, deleted);
    batch_await(c, deleted);
    WAIT_UNTIL(stays_idle("abc"));
    put(a, "/gone/expired", "older-value");
    WAIT_UNTIL(node_stores(c, "older-value"));
    node_kill(c);

    batch_put(a, kept);
    batch_delete(a, deleted);
    http_expect(a, "PUT /gone/expired", "TTL: 1\r\n", repeated('v', 8 * MIB),
                200);
    WITHIN_MINUTES(5, has_at_most(a, MIB) && has_at_most(b, MIB));
    WAIT_UNTIL(stays_idle("ab"));
    pass_time(6 * MINUTE);

    cluster_add("c");
    WITHIN_MINUTES(10, all_have_keys(kept.count));
    assert_true(has_at_most(c, MIB));
    batch_expect_listed(c, nothing);

    /* What the logs still have of those keys must not bring them back. */
    cluster_kill("abc");
    cluster_add("abc");
    batch_expect_listed(a, nothing);
    expect_read(c, "/gone/expired", nullptr);
    batch_expect(c, kept);
}

/* ---- Full disks. The reserve is 64 MiB. A write that is under way may use
 * half of it, so a disk with 48 MiB left still takes some values. */

static void cluster_start_on_small_disks(const char *names) {
    cluster_create();
    for (const char *name = names; *name != '\0'; name++)
        disk_create(node_named(*name), 128);
    cluster_add(names);
}

static void disk_fill(const struct node *node, size_t free_mib) {
    disk_leave(node, free_mib);
    WAIT_UNTIL(node_metric(node, "disk_full") == 1);
}

DISK_TEST_CASE(one_full_disk_goes_unnoticed, EVERYWHERE) {
    struct batch missed = {"/missed/", 8, MIB};

    cluster_start_on_small_disks("abc");
    load_start("ab", SEAMLESS);
    disk_fill(c, 20);
    batch_put(a, missed);
    load_finish();
    assert_true(node_metric(a, "disk_full") == 0);
    assert_false(node_stores(c, missed.prefix));
    batch_expect_listed(c, missed);

    WAIT_UNTIL(stays_idle("abc"));
    char *refusal =
        http_expect(a, "DELETE /_nodes/delete/b", "", nullptr, 409).body;
    assert_non_null(strstr(refusal, "c has a full disk"));
    MUST("rm c/other.*");
    WAIT_UNTIL(node_metric(c, "disk_full") == 0);
    pass_time(MINUTE);
    batch_await(c, missed);
    assert_int_equal(node_logged(c, "full"), 1);
    assert_int_equal(node_logged(c, "room"), 1);
}

/* The values fit into half of the reserve of c, which their writes must leave
 * alone once a knows that c is full. Without a, a read needs c to take them,
 * and a write has no chance. */
DISK_TEST_CASE(nothing_waits_for_the_room_of_a_node_that_is_down, EVERYWHERE) {
    struct batch missed = {"/missed/", 400, 20000};

    cluster_start_on_small_disks("abc");
    disk_fill(c, 48);

    /* While b is frozen, these reads wait for c. During the first, node a sends
     * c a PING. The PONG says that c is full, and precedes the second reply. */
    cluster_signal("b", SIGSTOP);
    expect_read(a, "/absent", nullptr);
    expect_read(a, "/absent", nullptr);
    cluster_signal("b", SIGCONT);

    batch_put(a, missed);
    assert_in_range(node_metric(c, "keys"), 0, 50);
    node_kill(a);
    batch_expect(b, missed);

    WAIT_UNTIL(node_logged(b, "is down") > 0);
    FILE *writer = http_start(b, "PUT /refused", "", "value");
    assert_true(http_has_input(writer, 4 * MOMENT_MS));
    assert_int_equal(http_finish(writer).status, 503);
}

/* The largest log of c has twice the reserve, so its copy takes more than c has
 * to spare. Without a, each request needs c. We hold the compaction up near its
 * end, and then while its old file is being closed. */
DISK_TEST_CASE(reads_deletes_and_expiry_work_while_a_full_node_compacts,
               EVERYWHERE) {
    const char *const faults[] = {"hanging-copy", "hanging-close"};
    const struct batch stored[] = {{"/s0/", 50, 100}, {"/s1/", 50, 100}};
    const struct batch read[] = {{"/r0/", 50, 100}, {"/r1/", 50, 100}};
    const struct batch deleted[] = {{"/d0/", 50, 100}, {"/d1/", 50, 100}};

    cluster_create();
    disk_create(c, 400);
    cluster_add("abc");
    char *huge_key = put_into_log(c, 0, 9, random_text(16 * MIB, 100));
    http_expect(c, "PUT /expiring", "TTL: 200\r\n", "value", 200);
    for (size_t i = 0; i < COUNT(faults); i++)
        batch_put(c, stored[i]);
    WAIT_UNTIL(node_metric(c, "keys") == 110);

    disk_fill(c, 144 + 40);
    pass_time(2);
    for (size_t i = 0; i < COUNT(faults); i++) {
        batch_put(b, read[i]);
        batch_put(b, deleted[i]);
        node_fault(c, faults[i], true);
    }
    WAIT_UNTIL(node_metric(b, "keys") == 310);
    assert_true(node_metric(c, "keys") == 110);
    node_kill(a);
    put(b, huge_key, nullptr);

    node_await_hang(c, faults[0]);
    WITHIN_MINUTES(8, node_stores(c, " 00000001 expiring "));
    for (size_t i = 0; i < COUNT(faults); i++) {
        node_await_hang(c, faults[i]);
        pass_time(1);
        assert_true(node_metric(c, "disk_full") == 1);
        batch_expect(b, read[i]);
        batch_delete(b, stored[i]);
        batch_delete(b, deleted[i]);
        node_fault(c, faults[i], false);
    }
    WAIT_UNTIL(node_metric(c, "disk_full") == 0);
    expect_read(c, "/expiring", nullptr);
}

/* The client fills the disks itself, so deletes can free them. */
DISK_TEST_CASE(two_full_disks_refuse_writes_until_keys_are_deleted,
               EVERYWHERE) {
    enum { VALUES = 20 };
    char *value = random_text(2 * MIB, 100);

    cluster_start_on_small_disks("abc");
    disk_leave(b, 96);
    disk_leave(c, 96);
    http_many(a, "PUT /filling", "--parallel-max 1", value, VALUES);
    WAIT_UNTIL(node_metric(b, "disk_full") == 1 &&
               node_metric(c, "disk_full") == 1);

    /* The disks are only just full. btrfs reports its space late, so the next
     * measurement could find room again, unless we take a little more. */
    disk_fill(b, 62);
    disk_fill(c, 62);

    /* An empty value is no tombstone, and may not use the reserve. */
    http_expect(a, "PUT /refused", "", "", 507);
    http_expect(b, "PUT /refused", "", "value", 507);
    expect_read(c, "/filling0", value);
    char *file =
        http_expect(b, "GET /_export?prefix=filling0", "", nullptr, 200).body;
    http_expect(a, "PUT /_import", "", file, 507);

    http_expect_many(b, "DELETE /filling", nullptr, VALUES, 200);
    WAIT_UNTIL(http_status(a, "PUT /_import", file) == 200);
    expect_read(c, "/filling0", value);
    expect_read(c, "/refused", nullptr);
}

/* These writes get 504, and reach only node a, or only node b. The others then
 * have no room for them, not even for a tombstone of a key that they lack. */
DISK_TEST_CASE(full_cluster_is_read_exported_and_joined_despite_failed_writes,
               EVERYWHERE) {
    cluster_start_on_small_disks("abc");
    put(a, "/replaced", "kept-1");
    put(a, "/expired", "kept-2");
    WAIT_UNTIL(all_have_keys(2));
    node_fault(b, "no-space", true);
    node_fault(c, "no-space", true);
    http_expect(a, "PUT /replaced", "", repeated('v', 16 * MIB), 504);
    http_expect(a, "PUT /expired", "TTL: 1\r\n", "failed", 504);
    http_expect(a, "PUT /new", "", "failed", 504);
    http_expect(a, "DELETE /unknown", "", nullptr, 504);

    /* Node a must not repair its records while b has room. */
    node_fault(a, "no-space", true);
    cluster_signal("a", SIGSTOP);
    await_unreachable(b, 1);
    node_fault(b, "no-space", false);
    http_expect_many(b, "PUT /only-on-b", "failed", 8, 504);
    node_fault(b, "no-space", true);
    cluster_signal("a", SIGCONT);
    cluster_settle();
    for (char name = 'a'; name <= 'c'; name++) {
        disk_fill(node_named(name), 2);
        node_fault(node_named(name), "no-space", false);
    }
    pass_time(2);

    expect_read(a, "/replaced", "kept-1");
    expect_read(a, "/unknown", nullptr);
    for (char name = 'a'; name <= 'c'; name++) {
        char *file =
            http_expect(node_named(name), "GET /_export", "", nullptr, 200)
                .body;

        assert_int_equal(occurrences(file, "kept-"), 2);
        assert_non_null(strstr(file, "end of the export: 2 keys"));
    }

    /* A read that always asked a again before c had replied would never end. */
    node_fault(c, "starved", true);
    expect_read(b, "/expired", "kept-2");
    node_fault(c, "starved", false);

    /* A move needs a or b, whose failed writes can never reach a majority. */
    cluster_add("d");
}

/* The old nodes are full, so the move can end only if it sends them no value.
 * What they drop afterwards gives them room again. */
DISK_TEST_CASE(join_needs_room_only_on_the_new_node, EVERYWHERE) {
    struct batch stored = {"/stored/", 320, MIB / 4};

    /* With these names, placing all partitions anew would need full nodes. */
    cluster_create();
    for (char name = 'a'; name <= 'g'; name++) {
        node_named(name)->name = text("node%d", name - 'a' + 1);
        disk_create(node_named(name), 128);
    }
    cluster_add("abcdef");
    batch_put(a, stored);

    /* The disks fill one by one, so some keys reach only two replicas. */
    for (char name = 'a'; name <= 'f'; name++) {
        disk_fill(node_named(name), 64);
        http_many(a, text("PUT /after-%c/", name), "", "value", 200);
    }
    http_expect(a, "PUT /more", "", "1", 507);

    cluster_add("g");
    batch_expect(g, stored);
    WAIT_UNTIL(http_status(a, "PUT /more", "1") == 200);
}

/* Node c never gets these values, but is sent their tombstones. If those took
 * the last of its space, it could never compact a log again. */
DISK_TEST_CASE(full_node_keeps_room_for_a_compaction, EVERYWHERE) {
    char *key = repeated('k', 1000);

    cluster_start_on_small_disks("abc");
    disk_fill(c, 5);
    http_expect_many(a, text("PUT /%s", key), "", 3000, 200);
    http_expect_many(a, text("DELETE /%s", key), nullptr, 3000, 200);
    assert_in_range(node_metric(c, "log_bytes"), 0, 2 * MIB);
}

/* Node c refuses the tombstones of the many keys that it has never had. That
 * must not keep the walks from bringing it the few that free its space. */
DISK_TEST_CASE(full_node_that_has_missed_deletes_gets_its_space_back,
               EVERYWHERE) {
    struct batch stored = {"/stored/", 40, MIB / 2};

    cluster_start_on_small_disks("abc");
    batch_put(a, stored);
    batch_await(c, stored);
    node_kill(c);
    batch_delete(a, stored);
    http_expect_many(a, "DELETE /unknown", nullptr, 30000, 200);
    disk_leave(c, 2);
    node_start(c);
    WAIT_UNTIL(!node_stores(c, stored.prefix));
}

/* After its restart, c no longer knows who holds its tombstone. It finds a
 * newer value that it cannot store, and must not fetch that in every walk. */
DISK_TEST_CASE(full_node_with_an_old_tombstone_stays_idle, EVERYWHERE) {
    cluster_start_on_small_disks("abc");
    put(a, "/deleted", nullptr);
    WAIT_UNTIL(node_stores(c, "deleted"));
    disk_fill(c, 20);
    put(a, "/deleted", repeated('v', 2 * MIB));
    node_restart(c);
    cluster_settle();
    WAIT_UNTIL(stays_idle("abc") && stays_idle("abc"));
}

/* Only a has the new value, and is slow to send it. The read must wait for a,
 * because b and the full node c cannot make a quorum of holders. */
DISK_TEST_CASE(read_waits_for_a_slow_holder_if_another_replica_is_full,
               EVERYWHERE) {
    cluster_start_on_small_disks("abc");
    disk_fill(c, 20);
    put(a, "/key", "old");
    node_fault(b, "no-space", true);
    http_expect(a, "PUT /key", "", "new", 504);

    /* While c is frozen, the read has to hear from a, and finds that value. */
    cluster_signal("c", SIGSTOP);
    node_fault(a, "hanging-read", true);
    node_fault(b, "no-space", false);
    FILE *reader = http_start(b, "GET /key", "", nullptr);
    WAIT_UNTIL(access("a.hanging-read.met", F_OK) == 0 ||
               http_has_input(reader, 0));
    cluster_signal("c", SIGCONT);
    http_has_input(reader, MOMENT_MS);
    node_fault(a, "hanging-read", false);
    assert_int_equal(http_finish(reader).status, 200);
}
