/*
 * cluster_disks.c - A cluster with a bad disk or a full disk.
 */
#include "cluster.h"

/* ---- A bad disk */

/* Each slow sync does finish. If the node came back whenever one had, its
 * clients would pause again and again. */
TEST_CASE(node_with_a_hanging_or_slow_disk_stays_out) {
    static const char *const faults[] = {"hanging-sync", "slow-sync"};
    enum { TWO_SYNCS_MS = 6000 };

    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    for (size_t i = 0; i < COUNT(faults); i++) {
        load_start("ab", FAILOVER);
        node_fault(c, faults[i], true);
        WAIT_UNTIL(status_chains_with(a, c) == 0);
        int returns = node_logged(a, "c has begun to catch up");
        load_progress();
        sleep_ms(TWO_SYNCS_MS);
        assert_int_equal(node_logged(a, "c has begun to catch up"), returns);

        node_fault(c, faults[i], false);
        cluster_settle();
        load_finish();
    }
}

/* A chain keeps two replicas, so b cannot retire, and the writes of a wait. */
TEST_CASE(node_that_cannot_retire_is_named_until_it_works) {
    cluster_create();
    b->can_have_faults = true;
    cluster_add("ab");
    node_fault(b, "hanging-sync", true);
    http_start(a->port, "PUT /key", "", "value");

    WAIT_UNTIL(node_metric(a, "nodes_unfit") == 1);
    assert_int_equal(node_logged(a, "node b cannot do its job"), 1);
    assert_true(node_metric(b, "disk_slow") == 1);

    node_fault(b, "hanging-sync", false);
    WAIT_UNTIL(node_metric(a, "nodes_unfit") == 0);
    assert_int_equal(node_logged(a, "node b no longer holds up"), 1);
    assert_true(node_metric(b, "disk_slow") == 0);
}

TEST_CASE(node_with_a_disk_error_exits) {
    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    load_start("ab", FAILOVER);
    node_fault(c, "failing-sync", true);
    assert_int_equal(node_wait(c), 1);
    assert_int_equal(node_logged(c, strerror(EIO)), 1);
    load_finish();
}

/* ---- A corrupt log */

/* Return the path of the node's log that has a value, without ".log". */
static char *log_with(const struct node *node, const char *value) {
    MUST("log=$(grep -l %s %s/*.log) && printf %%s ${log%%.log} >found", value,
         node->name);
    return file_read("found", NULL);
}

static void value_damage(const char *log, const char *value) {
    MUST("offset=$(grep -abo %s %s.log | cut -d : -f 1);"
         " printf X | dd of=%s.log bs=1 seek=$offset conv=notrunc 2>dd.log",
         value, log, log);
}

static void expect_exit(struct node *node, const char *reason) {
    assert_int_equal(node_wait(node), 1);
    assert_int_equal(node_logged(node, reason), 1);
}

TEST_CASE(corrupt_log_heals_once_its_node_is_evicted) {
    cluster_start("abc");
    put(a, "/key", "precious");
    char *log = log_with(c, "precious");

    load_start("ab", FAILOVER);
    value_damage(log, "precious");
    assert_int_equal(http_status(c->port, "GET /key", NULL), 0);
    expect_exit(c, text("%s.log is corrupt", log));
    MUST("cp %s.log damaged", log);
    WAIT_UNTIL(status_chains_with(a, c) == 0);

    cluster_add("c");
    expect_read(c, "/key", "precious");
    assert_int_equal(node_logged(c, "is set aside"), 1);
    assert_true(node_metric(c, "corrupt_logs") == 1);
    load_finish();

    /* A second failure must not overwrite the first file. */
    node_stop(c);
    value_damage(log, "precious");
    node_spawn(c);
    expect_exit(c, "exists already");
    MUST("cmp damaged %s.corrupt && rm %s.corrupt", log, log);
    cluster_add("c");
    expect_read(c, "/key", "precious");
    MUST("rm %s.corrupt", log);
    assert_true(node_metric(c, "corrupt_logs") == 0);
}

/* The bytes are in the checksum, format, cluster, partition and synced size. */
TEST_CASE(damage_to_any_field_of_a_header_heals) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    node_stop(c);
    for (int i = 0; i < 5; i++) {
        size_t len;
        char *path = text("c/%02d.log", i);
        char *bytes = file_read(path, &len);

        bytes[(int[]){0, 4, 8, 16, 24}[i]] ^= 1;
        file_write(path, bytes, len);
    }
    cluster_add("c");
    assert_int_equal(node_logged(c, "is corrupt at offset 0,"), 5);
    bulk_expect(c, 100, 100);
}

/* If node a set its log aside, the backup on b would be the best log left. */
TEST_CASE(chain_with_a_corrupt_log_and_a_backup_serves_nothing) {
    cluster_start("ab");
    put(a, "/key", "old-value");
    MUST("mkdir backup && cp b/*.log b/view backup");
    put(a, "/key", "new-value");
    etcd_kill();
    node_stop(a);
    node_stop(b);
    etcd_start();

    char *log = log_with(a, "new-value");
    value_damage(log, "new-value");
    MUST("rm -r b && mv backup b");
    cluster_spawn("ab");
    expect_exit(a, "move it away");
    MUST("test ! -e %s.corrupt", log);
    http_expect(b->port, "GET /key", "", NULL, 503);
}

/* ---- A full disk */

/* Make a request about the key with this number, and return the status. The
 * key is so long that a tombstone is nearly as large as the record. */
static int long_key_request(const char *method, int number, const char *body) {
    return http_status(a->port, text("%s /%01000d", method, number), body);
}

/* Start etcd, and arrange for c to have a disk of 16 MiB. */
static void cluster_create_with_small_disk(void) {
    cluster_create();
    a->flags = b->flags = c->flags = text("%s -sync second", a->flags);
    node_limit_disk(c, 16);
}

/* If the node went on copying until a write failed, it would have to exit. So
 * would all nodes that take over from a decommissioned one on tight disks. */
TEST_CASE(new_node_takes_only_what_fits) {
    cluster_create_with_small_disk();
    cluster_add("ab");
    bulk_put(a, 400, 60000);
    cluster_spawn("c");
    WAIT_UNTIL(http_status(c->port, "GET /_ready", NULL) == 200);
    assert_in_range(status_chains_with(c, c), 1, PARTITIONS - 1);
    bulk_expect(c, 400, 60000);
}

/* Only c has a small disk. The others must refuse writes on its behalf. */
TEST_CASE(deletes_free_the_full_disk_of_one_node) {
    cluster_create_with_small_disk();
    cluster_add("abc");
    load_start("ab", FULL_DISK);

    int count = 0;
    int status;
    while ((status = long_key_request("PUT", count, "value")) == 201)
        count++;
    assert_int_equal(status, 507);
    assert_in_range(count, 1000, 16000);

    etcd_kill_leader();
    assert_int_equal(long_key_request("GET", 0, NULL), 200);
    for (int i = 0; i < count; i++)
        assert_int_equal(long_key_request("DELETE", i, NULL), 204);

    /* At least half of the space comes back. */
    WAIT_UNTIL(long_key_request("PUT", 0, "value") == 201);
    char *value = text("%100000s", "");
    for (int i = 1; i < count / 200; i++)
        WAIT_UNTIL(long_key_request("PUT", i, value) == 201);
    load_finish();
}

/* The write enters at a, and its head is b, but the full disk is that of c. */
TEST_CASE(full_disk_is_named_until_it_has_space) {
    cluster_create_with_small_disk();
    cluster_add("abc");
    char *line = text("PUT %s", key_with_rank(b, "/key", 0));
    char *other_file = text("/proc/%d/cwd/other", (int)c->pid);

    MUST("head -c %zu /dev/zero >%s", 14 * MIB, other_file);
    WAIT_UNTIL(node_metric(a, "nodes_full") == 1);
    WAIT_UNTIL(node_metric(b, "nodes_full") == 1);
    WAIT_UNTIL(node_metric(c, "disk_full") == 1);
    assert_true(node_metric(a, "disk_full") == 0);

    /* A disk counts as full with less than a MiB of room. If c has measured it
     * while the file was growing, a smaller value could still be accepted. */
    char *value = repeated('v', MIB);
    for (const char *name = "abc"; *name != '\0'; name++) {
        int port = node_named(*name)->port;
        char *reason = http_expect(port, line, "", value, 507).body;

        assert_non_null(strstr(reason, "node c is full"));
    }

    assert_int_equal(unlink(other_file), 0);
    WAIT_UNTIL(http_status(a->port, line, "value") == 201);
    WAIT_UNTIL(node_metric(a, "nodes_full") == 0);
    assert_int_equal(node_logged(a, "node c is full"), 1);
    assert_int_equal(node_logged(a, "node c no longer causes 507"), 1);
}

/* Node c cannot catch up, so its log is of no use. It must get that space back
 * although it cannot even write the header of an empty log. */
TEST_CASE(learner_without_any_space_empties_its_log) {
    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    put(a, "/key", "precious");
    char *log = log_with(c, "precious");

    kill(c->pid, SIGSTOP);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    node_fault(c, "no-space", true);
    kill(c->pid, SIGCONT);
    WAIT_UNTIL(shell("test -s %s.log", log) != 0);

    node_fault(c, "no-space", false);
    node_restart(c);
    cluster_settle();
    expect_read(c, "/key", "precious");
}
