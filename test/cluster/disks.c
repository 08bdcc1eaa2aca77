/*
 * disks.c - Bad disks, lost logs, and rollbacks.
 */
#include "../support/cluster.h"

static const struct batch old_keys = {"/old/", 100, 100};

/* ---- A bad disk */

/* A read or a write that hangs stops the whole node. A sync does not. */
TEST_CASE(slow_hanging_or_failing_disk_goes_unnoticed) {
    static const char *const faults[] = {"slow-sync", "hanging-sync",
                                         "hanging-read"};
    enum { FAULT_MS = 2500 };

    cluster_start("abcd");
    load_start("abd", SEAMLESS);
    for (size_t i = 0; i < COUNT(faults); i++) {
        node_fault(c, faults[i], true);
        sleep_ms(FAULT_MS);
        load_progress();
        node_fault(c, faults[i], false);
        cluster_settle();
    }
    node_fault(c, "failing-sync", true);
    expect_exit(c, 1, strerror(EIO));
    load_finish();
}

/* Node c is reachable, but cannot confirm the records that it has not synced. A
 * walk that waited for c in each batch would take a minute to bring d up to
 * date, and as long to hand over to e. */
TEST_CASE(hanging_disk_holds_up_neither_repair_nor_a_move) {
    enum { UNSYNCED = 9000, CATCH_UP_MS = 20000 };
    char *missed[PARTITIONS];

    cluster_start("abcd");
    batch_put(a, old_keys);
    assert_true(node_metric(a, "unconfirmed_records") == 0);
    node_fault(c, "hanging-sync", true);
    http_expect_many(a, "PUT /unsynced", "value", UNSYNCED, 200);
    WAIT_UNTIL(node_metric(a, "unconfirmed_records") > 0);
    node_kill(d);
    for (size_t i = 0; i < COUNT(missed); i++) {
        missed[i] = key_placed("d", "c");
        put(a, missed[i], missed[i]);
    }
    node_start(d);
    await_unreachable(a, 0);
    await_unreachable(b, 0);
    int64_t returned_at = now_ms();
    load_start("abd", MOVING);
    for (size_t i = 0; i < COUNT(missed); i++)
        WAIT_UNTIL(node_stores(d, missed[i]));
    assert_in_range(now_ms() - returned_at, 0, CATCH_UP_MS);

    node_start(e);
    WAIT_UNTIL(status_has(e, "\"moving\":false"));
    node_fault(c, "hanging-sync", false);
    cluster_settle();
    batch_expect(e, old_keys);
    WAIT_UNTIL(node_metric(a, "unconfirmed_records") == 0);
    load_finish();
}

static uint64_t partition_of(const char *path) {
    return ring_hash(0, path + 1, strlen(path + 1)) % PARTITIONS;
}

/* One partition gets ascending keys faster than their repairs can wait for c's
 * syncs. A walk in the order of the keys would never leave that partition. */
TEST_CASE(repair_finishes_beside_ascending_keys_and_a_slow_disk) {
    enum { MISSED = 100, PACE_MS = 400, HEAD_START = 6, WRITES_MAX = 200 };
    char *value = repeated('v', MIB), *key;

    cluster_start("abcd");
    uint64_t busy_partition = partition_of(key_placed("abc", "d"));
    node_kill(d);
    for (int i = 0; i < MISSED; i++)
        put(a, key_placed("d", ""), "missed");
    node_fault(c, "slow-sync", true);
    for (int writes = 0, number = 0;; writes++) {
        do
            key = text("/ascending/%06d", number++);
        while (partition_of(key) != busy_partition);
        put(a, key, value);
        if (writes == HEAD_START)
            node_start(d);
        if (writes > HEAD_START && node_metric(d, "keys") == (double)MISSED)
            break;
        EXPECT(writes < WRITES_MAX, "d does not catch up");
        sleep_ms(PACE_MS);
    }
    node_fault(c, "slow-sync", false);
}

/* A node that took a short read for the end of a file would exit. */
TEST_CASE(short_reads_are_not_taken_for_corruption) {
    cluster_start("abc");
    batch_put(a, old_keys);
    batch_await(c, old_keys);
    node_fault(c, "short-read", true);
    batch_expect(c, old_keys);

    /* Scrubbing verifies a small log before it reloads the next one. */
    node_fault(c, "traced-reads", true);
    WITHIN_MINUTES(2, occurrences(file_read("c.trace", nullptr), "d") >= 2);
    node_fault(c, "traced-reads", false);

    /* A start reads the id, the view, the generation, and all of each log. */
    node_stop(c);
    cluster_add("c");
    assert_int_equal(node_logged(c, "unfinished write"), 0);
    batch_expect(c, old_keys);
}

/* ---- Cold values. We time nothing, but look at the order of the calls. */

/* Let a node receive many reads at one moment, and return its trace. */
static char *trace_of_burst(const struct node *node) {
    FILE *readers[32];
    char *trace = text("%s.trace", node->name);

    file_write(trace, "", 0);
    kill(node->pid, SIGSTOP);
    for (size_t i = 0; i < COUNT(readers); i++) {
        char *line = text("GET /old/%05ld", random() % old_keys.count);

        readers[i] = http_start(node, line, "", nullptr);
    }
    kill(node->pid, SIGCONT);
    for (size_t i = 0; i < COUNT(readers); i++)
        assert_int_equal(http_finish(readers[i]).status, 200);
    return file_read(trace, nullptr);
}

/* A burst may be split between iterations, so we allow several attempts. */
TEST_CASE(reads_of_many_clients_and_of_a_restart_overlap) {
    cluster_start("ab");
    batch_put(a, old_keys);
    node_fault(a, "traced-reads", true);
    WAIT_UNTIL(strstr(trace_of_burst(a), "aaaaaaaarrrrrrrr") != nullptr);

    put(a, "/large", repeated('v', 8 * MIB));
    node_kill(a);
    file_write("a.trace", "", 0);
    node_start(a);
    assert_true(occurrences(file_read("a.trace", nullptr), "a") > 0);
}

/* ---- Lost logs */

TEST_CASE(corrupt_or_missing_log_is_refilled) {
    cluster_start("abc");
    put(a, "/key", "precious");
    load_start("ab", MOVING);
    char *log = node_damage(c, "precious");
    char *set_aside = text("%.4s.corrupt", log);

    /* Nobody reads the value, so only scrubbing can find the damage. */
    expect_exit(c, 1, "corrupt");
    MUST("test ! -e %s && cp %s damaged", log, set_aside);
    cluster_add("c");
    assert_true(node_stores(c, "precious"));
    assert_true(node_metric(c, "corrupt_logs") == 1);

    /* A second failure, found in recovery, must not overwrite the file. */
    node_stop(c);
    MUST("cp %s damaged-again", node_damage(c, "precious"));
    node_spawn(c);
    expect_exit(c, 1, ".corrupt");
    MUST("cmp damaged %s && cmp damaged-again %s", set_aside, log);

    /* A bad digit in the id looks like a replacement, so the line names it. */
    MUST("sed -i.intact '1s/^[^0]/0/; t; 1s/^0/1/' c/id");
    node_spawn(c);
    expect_exit(c, 0, "c/id");
    MUST("mv c/id.intact c/id");

    /* One flipped bit makes the header look like that of another version. */
    MUST("rm %s && sed -i '1s/^estoraje 6/estoraje 7/' %s", set_aside, log);
    node_spawn(c);
    expect_exit(c, 1, "corrupt");

    /* Without the file that was set aside, the log is simply missing. */
    MUST("test ! -e %s && rm %s", log, set_aside);
    cluster_add("c");
    assert_true(node_stores(c, "precious"));
    load_finish();
}

TEST_CASE(scrubbing_reads_all_of_a_large_value_from_the_disk) {
    cluster_start("abc");
    put(a, "/x", repeated('v', 6 * MIB));
    node_fault(c, "hidden-damage", true);
    expect_exit(c, 1, "corrupt");
}

/* Each obstacle begins before the previous one ends. A node that exits fails
 * pass_time(), and 90 seconds are enough to scrub all logs. */
TEST_CASE(scrubbing_rests_unless_a_refill_could_succeed) {
    cluster_create();
    disk_create(c, 128);
    cluster_add("abc");
    put(b, "/key", text("precious%s", repeated('v', 4 * MIB)));
    WAIT_UNTIL(node_stores(a, "precious") && node_stores(c, "precious"));
    node_kill(b);
    await_unreachable(c, 1);
    char *log = node_damage(c, "precious");
    pass_time(90);

    etcd_kill();
    WAIT_UNTIL(node_metric(c, "etcd_up") == 0);
    cluster_add("b");
    pass_time(90);

    MUST("touch %.4s.corrupt", log);
    etcd_start();
    pass_time(90);

    /* This disk is not full, but would be with a second copy of the log. */
    disk_leave(c, 70);
    MUST("rm c/*.corrupt");
    pass_time(90);

    MUST("rm c/other.*");
    expect_exit(c, 1, "corrupt");
}

/* Only a and c have the value, and then c loses it. Node a is down, but its log
 * is intact, so c must not get its vote back. */
TEST_CASE(accept_loss_does_nothing_while_a_majority_is_intact) {
    cluster_start("abc");
    node_kill(b);
    put(a, "/key", "precious");
    char *log = node_log_with(c, "precious");
    cluster_kill("ac");
    MUST("rm %s && touch c/accept-loss", log);
    cluster_spawn("bc");
    WAIT_UNTIL(access("c/accept-loss", F_OK) != 0);
    await_unreachable(c, 1);
    http_expect(b, "GET /key", "", nullptr, 503);
}

/* Empty the directories of some nodes, and wait until b asks for help. */
static void lose_directories(const char *names) {
    cluster_kill(names);
    MUST("rm [%s]/*.data", names);
    cluster_spawn(names);
    WAIT_UNTIL(is_unready_with(b, "accept-loss"));
    WAIT_UNTIL(node_logged(b, "accept-loss") > 0);
}

TEST_CASE(lost_majority_needs_accept_loss_each_time) {
    cluster_create();
    node_spawn(a);
    WAIT_UNTIL(node_logged(a, "a=Ready") > 0); /* So a has the first slot. */
    cluster_add("bc");
    batch_put(a, old_keys);
    batch_await(a, old_keys);

    /* Node a coordinates all writes of the load, so it has them all. */
    load_start("a", OUTAGE);
    lose_directories("bc");
    FILE *reader = http_start(b, "GET /absent", "", nullptr);
    http_expect(a, "PUT /absent", "", "refused", 503);
    assert_int_equal(http_finish(reader).status, 503);
    MUST("touch b/accept-loss");
    cluster_settle();
    batch_expect(c, old_keys);
    expect_read(c, "/absent", nullptr);
    load_finish();

    /* The old file does not cover this loss. One new file is enough, and it
     * gives the votes to nodes that are up. */
    lose_directories("abc");
    sleep_ms(MOMENT_MS);
    assert_true(is_unready_with(b, "accept-loss"));
    node_kill(a);
    MUST("touch c/accept-loss");
    WAIT_UNTIL(is_ready(b));
    cluster_add("a");
    batch_expect_listed(a, (struct batch){.prefix = "/"});
    put(a, "/key", "value");
    expect_read(b, "/key", "value");
}

/* One pattern of logrotate hits all replicas. We restart each node as systemd
 * would, and then put the files back. */
TEST_CASE(log_that_is_rotated_on_all_nodes_can_be_put_back) {
    char *key = key_in_log(7, 0);

    cluster_start("abc");
    put(a, key, "precious");
    cluster_signal("abc", SIGSTOP);
    MUST("for log in [abc]/07.data; do mv $log $log.1 && : >$log; done");
    cluster_signal("abc", SIGCONT);
    for (char name = 'a'; name <= 'c'; name++) {
        expect_exit(node_named(name), 1, "07.data has been");
        node_spawn(node_named(name));
        expect_exit(node_named(name), 1, "07.data is corrupt at offset 0");
    }
    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(b, "accept-loss") > 0);

    for (char name = 'a'; name <= 'c'; name++) {
        node_stop(node_named(name));
        MUST("mv %c/07.data.1 %c/07.data", name, name);
        node_spawn(node_named(name));
    }
    WAIT_UNTIL(is_listening(b));
    await_unreachable(b, 0);
    MUST("touch b/accept-loss");
    cluster_settle();
    expect_read(c, key, "precious");
}

/* ---- Rollbacks */

TEST_CASE(old_copy_of_a_directory_is_refused_and_revives_no_key) {
    cluster_start("abc");
    batch_put(a, old_keys);
    batch_await(c, old_keys);
    MUST("cp -R c snapshot");
    batch_delete(a, old_keys);
    WITHIN_MINUTES(15, node_metric(a, "keys") + node_metric(b, "keys") == 0);
    node_kill(c);
    MUST("mv c current && mv snapshot c");
    node_spawn(c);
    expect_exit(c, 1, "old copy");

    /* The refusal outlasts the memory of the peers. */
    cluster_kill("ab");
    cluster_spawn("abc");
    expect_exit(c, 1, "an empty one with -replace");
    assert_int_equal(node_logged(c, "is an old copy"), 1);

    MUST("rm -r c && mv current c && sed -i.intact s/0/x/ c/generation");
    node_spawn(c);
    expect_exit(c, 1, "generation is corrupt");
    MUST("mv c/generation.intact c/generation");
    cluster_add("c");
    batch_expect_listed(c, (struct batch){.prefix = old_keys.prefix});
}
