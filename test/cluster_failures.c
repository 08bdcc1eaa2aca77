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

/* Check what a has logged about c from this offset on. One line must cover all
 * partitions that change in the same way, and no line may blame etcd. */
static void expect_story_of_a_failure(size_t offset) {
    static const char *const story[] = {"is down",     "is evicted",
                                        "has started", "is up",
                                        "is promoted", "has begun to catch up"};
    char *news = file_read("a.log", NULL) + offset;

    for (size_t i = 0; i < COUNT(story); i++)
        EXPECT(strstr(news, text("c %s", story[i])) != NULL,
               "a has not logged that c %s", story[i]);
    assert_in_range(occurrences(news, "is evicted"), 1, PARTITIONS / 2);
    assert_int_equal(occurrences(news, "etcdctl put"), 0);
}

TEST_CASE(killed_node_returns_with_any_disk) {
    static const char *const disks[] = {"cp -R c old", "rm -r c && mv old c",
                                        "rm -r c"};

    cluster_start("abc");
    assert_true(node_logged(a, text("ready on 127.0.0.1:%d", a->port)) > 0);
    for (size_t i = 0; i < COUNT(disks); i++) {
        size_t offset = strlen(file_read("a.log", NULL));

        put(a, "/deleted", "value");
        load_start("ab", FAILOVER);
        kill_and_evict(c, a);
        load_finish();
        assert_int_equal(http_status(a->port, "DELETE /deleted", NULL), 204);

        MUST("%s", disks[i]);
        load_start("ab", SEAMLESS);
        cluster_add("c");
        load_finish();
        assert_int_equal(http_status(c->port, "GET /deleted", NULL), 404);
        expect_story_of_a_failure(offset);
    }
}

/* The node is still a replica when it comes back without its data. */
TEST_CASE(node_returns_empty_before_it_is_evicted) {
    cluster_create();
    a->flags = b->flags = c->flags = text("%s -sync second", a->flags);
    cluster_add("abc");

    load_start("bc", FAILOVER);
    node_kill(a);
    MUST("rm -r a");
    cluster_add("a");
    load_finish();
}

/* When the node wakes up, it has a request and a log that is out of date. */
TEST_CASE(paused_node_serves_no_old_value) {
    cluster_start("abc");
    put(a, "/key", "old");
    FILE *reader = http_connect(c->port);
    load_start("ab", FAILOVER);

    kill(c->pid, SIGSTOP);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    put(a, "/key", "new");
    assert_true(http_send(reader, "GET /key", "", NULL, 0));
    kill(c->pid, SIGCONT);
    assert_string_equal(request_end(reader).body, "new");

    cluster_settle();
    load_finish();
}

/* ---- Several nodes fail */

TEST_CASE(any_two_nodes_resume_after_all_are_killed) {
    static const char *const pairs[] = {"ab", "bc", "ca"};
    static const char *const thirds[] = {"c", "a", "b"};

    cluster_start("abc");
    for (size_t i = 0; i < COUNT(pairs); i++) {
        load_start(pairs[i], OUTAGE);
        cluster_kill("abc");
        cluster_spawn(pairs[i]);
        load_progress();
        cluster_add(thirds[i]);
        load_finish();
    }
}

/* Wait until a node reports so many nodes and partitions in trouble. */
static void expect_metrics(const struct node *node, int down, int degraded,
                           int unavailable) {
    WAIT_UNTIL(node_metric(node, "nodes_down") == down);
    WAIT_UNTIL(node_metric(node, "degraded_partitions") == degraded);
    WAIT_UNTIL(node_metric(node, "unavailable_partitions") == unavailable);
}

TEST_CASE(chain_of_two_waits_for_its_second_replica) {
    cluster_start("abc");
    load_start("c", OUTAGE);
    expect_metrics(c, 0, 0, 0);
    kill_and_evict(b, c);
    load_progress();
    expect_metrics(c, 1, PARTITIONS, 0);

    etcd_kill_leader();
    node_kill(a);
    WAIT_UNTIL(node_logged(c, "start an empty node named a") > 0);
    expect_metrics(c, 2, PARTITIONS, PARTITIONS);
    WAIT_UNTIL(http_status(c->port, "GET /_ready", NULL) == 503);
    struct response refusal =
        http(c->port, "DELETE /_nodes/delete/a", "", NULL);
    assert_int_equal(refusal.status, 409);
    assert_int_equal(occurrences(refusal.body, "start an empty node"), 1);
    FILE *reader = http_start(c->port, "GET /key", "", NULL);
    assert_int_equal(http_status(c->port, "PUT /key", "refused"), 503);
    assert_int_equal(request_end(reader).status, 503);

    MUST("rm -r a");
    node_start(a);
    load_finish();
    assert_int_equal(http_status(c->port, "GET /key", NULL), 404);
}

/* The chains are down to a and c when a dies for good. */
TEST_CASE(evicted_node_rescues_a_chain_of_two) {
    cluster_start("abc");
    load_start("c", OUTAGE);
    kill_and_evict(b, c);
    load_progress();

    etcd_kill_leader();
    node_kill(a);
    node_spawn(b);
    WAIT_UNTIL(status_chains_with(c, a) == 0);
    load_finish();
}

/* c is never silent, so it must bring b up to date and then retire. */
TEST_CASE(evicted_node_replaces_a_tail_whose_disk_hangs) {
    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    load_start("a", OUTAGE);
    kill_and_evict(b, a);
    load_progress();

    node_fault(c, "hanging-sync", true);
    node_spawn(b);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    node_fault(c, "hanging-sync", false);
    load_finish();
}

/* No replica is fit after the restart, and c cannot finish any copy. */
TEST_CASE(restarted_nodes_do_not_wait_for_an_empty_one) {
    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    load_start("ab", OUTAGE);
    cluster_kill("abc");
    MUST("rm -r c");
    node_spawn(c);
    WAIT_UNTIL(status_view(c) > 0);

    node_fault(c, "hanging-sync", true);
    cluster_spawn("ab");
    load_progress();
    node_fault(c, "hanging-sync", false);
    cluster_settle();
    load_finish();
}

/* The evicted node has all that is left, but not the latest writes. */
TEST_CASE(logs_of_an_evicted_node_need_accept_loss) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    load_start("abc", OUTAGE);
    load_may_be_lost = true;
    kill_and_evict(c, a);
    put(a, "/lost", "value");
    cluster_kill("ab");
    MUST("rm -r a b");

    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, "accept-loss") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);

    load_may_be_lost = false;
    node_kill(a);
    MUST("cp c/*.log a");
    node_spawn(a);
    WAIT_UNTIL(status_view(a) > 0);
    etcd_kill_leader();
    MUST("touch a/accept-loss");
    cluster_settle();
    load_finish();
    bulk_expect(c, 100, 100);
    assert_int_equal(http_status(c->port, "GET /lost", NULL), 404);
}

/* b and c have not copied the old logs yet when a pauses. */
TEST_CASE(accept_loss_does_not_let_empty_nodes_evict_an_old_copy) {
    enum { LONGER_THAN_A_FAILOVER_MS = 3000 };

    cluster_create();
    b->can_have_faults = c->can_have_faults = true;
    cluster_add("abc");
    bulk_put(a, 100, 100);
    kill_and_evict(a, b);
    MUST("mkdir old && cp a/*.log old");
    cluster_add("a");
    cluster_kill("abc");
    MUST("rm -r a b c && mv old a");
    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(b, "accept-loss") > 0);

    node_fault(b, "hanging-sync", true);
    node_fault(c, "hanging-sync", true);
    MUST("touch b/accept-loss");
    sleep_ms(LONGER_THAN_A_FAILOVER_MS);
    kill(a->pid, SIGSTOP);
    sleep_ms(LONGER_THAN_A_FAILOVER_MS);
    node_fault(b, "hanging-sync", false);
    node_fault(c, "hanging-sync", false);
    kill(a->pid, SIGCONT);
    cluster_settle();
    bulk_expect(c, 100, 100);
}

/* One file on one node is enough, but it covers only one loss. */
TEST_CASE(accept_loss_works_before_and_after_the_start) {
    cluster_start("abc");
    put(a, "/key", "value");
    load_may_be_lost = true;
    load_start("abc", OUTAGE);
    cluster_kill("abc");
    MUST("rm -r a b c");

    MUST("mkdir b && touch b/accept-loss");
    cluster_add("abc");
    assert_int_equal(http_status(a->port, "PUT /key", "value"), 201);
    WAIT_UNTIL(access("b/accept-loss", F_OK) != 0);

    cluster_kill("abc");
    MUST("rm [abc]/*.log");
    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, "accept-loss") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);

    load_may_be_lost = false;
    etcd_kill_leader();
    MUST("touch c/accept-loss");
    cluster_settle();
    load_finish();
    assert_int_equal(http_status(a->port, "GET /key", NULL), 404);
}
