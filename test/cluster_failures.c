/*
 * cluster_failures.c - Nodes and disks fail, and clients check the guarantees.
 *
 * kill -9 leaves the kernel's cache intact, so these tests cannot show what a
 * power failure does to writes that were not synced. The simulation does that.
 */
#include "cluster.h"

#include <sys/stat.h>

/* Kill a node, and wait until `witness` has evicted it from all chains. */
static void kill_and_evict(struct node *victim, const struct node *witness) {
    node_kill(victim);
    WAIT_UNTIL(status_chains_with(witness, victim) == 0);
}

/* Start a, b and c, and make it possible to give c a bad disk. */
static void cluster_start_with_faults(void) {
    cluster_create(1);
    c->can_have_faults = true;
    etcd_start();
    cluster_spawn("abc");
    cluster_settle("abc");
}

/* ---- One node fails */

static void test_killed_node_returns_with_any_disk(void) {
    static const char *const disks[] = {"true", "rm -r c && cp -R old c",
                                        "rm -r c"};

    cluster_start("abc");
    put(a, "/deleted", "value");
    for (size_t i = 0; i < COUNT(disks); i++) {
        load_start("ab");
        kill_and_evict(c, a);
        load_finish(FAILOVER);
        if (i == 0) {
            assert_int_equal(shell("cp -R c old"), 0);
            assert_int_equal(http_status(a->port, "DELETE /deleted", NULL),
                             204);
        }

        load_start("ab");
        assert_int_equal(shell("%s", disks[i]), 0);
        node_spawn(c);
        cluster_settle("abc");
        load_finish(SEAMLESS);
        load_verify("c");
        assert_int_equal(http_status(c->port, "GET /deleted", NULL), 404);
    }
}

/* The node is still a replica when it comes back without its data. */
static void test_node_returns_empty_before_it_is_evicted(void) {
    cluster_create(1);
    a->flags = b->flags = c->flags = text("%s -sync second", a->flags);
    etcd_start();
    cluster_spawn("abc");
    cluster_settle("abc");

    load_start("bc");
    node_kill(a);
    cluster_wipe("a");
    node_spawn(a);
    cluster_settle("abc");
    load_finish(FAILOVER);
    load_verify("a");
}

/* When the node wakes up, it has a request and a log that is out of date. */
static void test_paused_node_serves_no_old_value(void) {
    cluster_start("abc");
    put(a, "/key", "old");
    FILE *reader = http_connect(c->port);
    load_start("ab");

    kill(c->pid, SIGSTOP);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    put(a, "/key", "new");
    assert_true(http_send(reader, "GET /key", "", NULL, 0));
    kill(c->pid, SIGCONT);
    assert_string_equal(request_end(reader).body, "new");

    cluster_settle("abc");
    load_finish(FAILOVER);
    load_verify("c");
}

/* ---- One disk fails */

static void test_node_with_a_hanging_disk_retires(void) {
    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "hanging-sync", true);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    load_progress();

    node_fault(c, "hanging-sync", false);
    cluster_settle("abc");
    load_finish(FAILOVER);
    load_verify("c");
}

/* Each sync does finish. If the node came back whenever one had, its clients
 * would pause again and again. */
static void test_node_with_a_slow_disk_stays_out(void) {
    enum { TWO_SYNCS_MS = 6000 };

    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "slow-sync", true);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    int returns = node_logged(a, "c has begun to catch up");
    sleep_ms(TWO_SYNCS_MS);
    assert_int_equal(node_logged(a, "c has begun to catch up"), returns);

    node_fault(c, "slow-sync", false);
    cluster_settle("abc");
    load_finish(FAILOVER);
}

static void test_node_with_a_disk_error_exits(void) {
    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "failing-sync", true);
    assert_int_equal(node_wait(c), 1);
    assert_true(node_logged(c, strerror(EIO)) > 0);
    load_finish(FAILOVER);
}

static long file_size(const char *path) {
    struct stat status;

    assert_int_equal(stat(path, &status), 0);
    return status.st_size;
}

/* When the tail restarts, it names its last record, and the head cannot read
 * its own copy of that record. If the head took that for a mismatch, the tail
 * would give up the only good log. The large value keeps the head busy, so that
 * it does not run into the damage again at once. */
static void test_corrupt_head_does_not_erase_the_tail(void) {
    cluster_start("ab");
    bulk_put(a, 1, 8 * MIB);
    char *replicas = replicas_of(a, text("/bulk/%zu/00000", 8 * MIB));
    bool a_is_head = atoi(strchr(replicas, ':') + 1) == a->port;
    struct node *head = a_is_head ? a : b;
    struct node *tail = a_is_head ? b : a;
    shell("printf %%s $(ls -S %s/*.log | head -n 1) >largest", head->name);
    char *log = file_read("largest", NULL);

    /* Write keys until one lands in the same log, and damage its value. */
    long size = file_size(log);
    char *key = NULL;
    for (int i = 0; file_size(log) == size; i++) {
        key = text("/key%d", i);
        put(a, key, "precious");
    }
    shell("printf X | dd of=%s bs=1 seek=%ld conv=notrunc 2>dd.log", log,
          file_size(log) - 1);

    node_kill(tail);
    node_spawn(tail);
    assert_int_equal(node_wait(head), 1);
    assert_int_equal(node_logged(head, text("%s is corrupt", log)), 1);
    assert_int_equal(unlink(log), 0);
    node_spawn(head);
    cluster_settle("ab");
    expect_read(head, key, "precious");
    bulk_expect(head, 1, 8 * MIB);
}

/* ---- Several nodes fail */

static void test_any_two_nodes_resume_after_all_are_killed(void) {
    static const char *const pairs[] = {"ab", "bc", "ca"};
    static const char *const thirds[] = {"c", "a", "b"};

    cluster_start("abc");
    for (size_t i = 0; i < COUNT(pairs); i++) {
        load_start(pairs[i]);
        cluster_kill("abc");
        cluster_spawn(pairs[i]);
        load_finish(OUTAGE);
        cluster_spawn(thirds[i]);
        cluster_settle("abc");
    }
    load_verify("abc");
}

static void test_chain_of_two_waits_for_its_second_replica(void) {
    cluster_start("abc");
    load_start("c");
    kill_and_evict(b, c);
    load_progress();

    node_kill(a);
    WAIT_UNTIL(node_logged(c, "start a node named a") > 0);
    WAIT_UNTIL(http_status(c->port, "GET /_ready", NULL) == 503);
    struct response refusal =
        http(c->port, "DELETE /_nodes/delete/a", "", NULL);
    assert_int_equal(refusal.status, 409);
    assert_int_equal(occurrences(refusal.body, "start a node"), 1);
    FILE *reader = request_begin(c, "GET /key", "", NULL);
    assert_int_equal(http_status(c->port, "PUT /key", "refused"), 503);
    assert_int_equal(request_end(reader).status, 503);

    cluster_wipe("a");
    node_start(a);
    load_finish(OUTAGE);
    load_verify("a");
    assert_int_equal(http_status(c->port, "GET /key", NULL), 404);
}

/* The chains are down to a and c when a dies for good. */
static void test_evicted_node_rescues_a_chain_of_two(void) {
    cluster_start("abc");
    load_start("c");
    kill_and_evict(b, c);
    load_progress();

    node_kill(a);
    node_spawn(b);
    WAIT_UNTIL(status_chains_with(c, a) == 0);
    load_finish(OUTAGE);
    load_verify("b");
}

/* The evicted node has all that is left, but not the latest writes. */
static void test_logs_of_an_evicted_node_need_accept_loss(void) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    kill_and_evict(c, a);
    put(a, "/lost", "value");
    cluster_kill("ab");
    cluster_wipe("ab");

    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, "accept-loss") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);

    node_kill(a);
    assert_int_equal(shell("cp c/*.log a"), 0);
    node_spawn(a);
    WAIT_UNTIL(status_view(a) > 0);
    file_write("a/accept-loss", "", 0);
    cluster_settle("abc");
    bulk_expect(c, 100, 100);
    assert_int_equal(http_status(c->port, "GET /lost", NULL), 404);
}

/* One file on one node is enough, but it covers only one loss. */
static void test_accept_loss_works_before_and_after_the_start(void) {
    cluster_start("abc");
    put(a, "/key", "value");
    cluster_kill("abc");
    cluster_wipe("abc");

    assert_int_equal(shell("mkdir b && touch b/accept-loss"), 0);
    cluster_spawn("abc");
    cluster_settle("abc");
    assert_int_equal(http_status(a->port, "PUT /key", "value"), 201);
    WAIT_UNTIL(access("b/accept-loss", F_OK) != 0);

    cluster_kill("abc");
    assert_int_equal(shell("rm [abc]/*.log"), 0);
    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, "accept-loss") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);
    file_write("c/accept-loss", "", 0);
    cluster_settle("abc");
    assert_int_equal(http_status(a->port, "GET /key", NULL), 404);
}

int main(void) {
    static const struct test tests[] = {
        TEST(test_killed_node_returns_with_any_disk),
        TEST(test_node_returns_empty_before_it_is_evicted),
        TEST(test_paused_node_serves_no_old_value),
        TEST(test_node_with_a_hanging_disk_retires),
        TEST(test_node_with_a_slow_disk_stays_out),
        TEST(test_node_with_a_disk_error_exits),
        TEST(test_corrupt_head_does_not_erase_the_tail),
        TEST(test_any_two_nodes_resume_after_all_are_killed),
        TEST(test_chain_of_two_waits_for_its_second_replica),
        TEST(test_evicted_node_rescues_a_chain_of_two),
        TEST(test_logs_of_an_evicted_node_need_accept_loss),
        TEST(test_accept_loss_works_before_and_after_the_start),
    };

    return tests_run(tests, COUNT(tests));
}
