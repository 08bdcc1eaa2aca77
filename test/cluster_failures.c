/*
 * cluster_failures.c - Nodes fail, and clients check the guarantees.
 *
 * kill -9 leaves the kernel's cache intact, so these tests cannot show what a
 * power failure does to writes that were not synced. The simulation does that.
 */
#include "cluster.h"

/* Kill a node, and wait until `witness` has evicted it from all chains. */
static void kill_and_evict(struct node *victim, const struct node *witness) {
    node_kill(victim);
    WAIT_UNTIL(status_chains_with(witness, victim) == 0);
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
        TEST(test_any_two_nodes_resume_after_all_are_killed),
        TEST(test_chain_of_two_waits_for_its_second_replica),
        TEST(test_evicted_node_rescues_a_chain_of_two),
        TEST(test_logs_of_an_evicted_node_need_accept_loss),
        TEST(test_accept_loss_works_before_and_after_the_start),
    };

    return tests_run(tests, COUNT(tests));
}
