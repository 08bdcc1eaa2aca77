/*
 * cluster_network.c - Broken links, interrupted copies, and addresses.
 */
#include "network.h"

/* ---- Broken links */

/* Wait until a has seen b or c leave all chains, and return that node. */
static struct node *wait_for_eviction(void) {
    WAIT_UNTIL(status_chains_with(a, b) + status_chains_with(a, c) ==
               PARTITIONS);
    return status_chains_with(a, b) < status_chains_with(a, c) ? b : c;
}

/* Clients can still reach c, which does not learn of its eviction. */
TEST_CASE(isolated_node_serves_no_old_value) {
    network_start("");
    put(a, "/key", "old");
    load_start("ab", FAILOVER);
    MUST("nft 'add rule ip router forward ip saddr %s drop;"
         " add rule ip router forward ip daddr %s drop;"
         " add rule ip router input ip saddr %s tcp sport != %d drop'",
         c->host, c->host, c->host, c->port);
    assert_ptr_equal(wait_for_eviction(), c);
    put(a, "/key", "new");

    FILE *writer = http_start(c->port, "PUT /other", "", "refused");
    assert_int_equal(http_status(c->port, "GET /key", NULL), 503);
    assert_int_equal(request_end(writer).status, 503);
    assert_int_equal(http_status(c->port, "GET /_ready", NULL), 503);

    network_repair();
    cluster_settle();
    load_finish();
    assert_int_equal(http_status(c->port, "GET /other", NULL), 404);
}

/* Break the link from b to c, and perhaps the other direction too. Once a chain
 * has evicted one of the two, that node must stay out of it. */
static void check_broken_link(const char *statement, bool is_both_ways) {
    enum { SEVERAL_RETRIES_MS = 2500 };

    network_start("");
    put(a, "/key", "old");
    load_start("a", FAILOVER);
    network_break(b, c, statement);
    if (is_both_ways)
        network_break(c, b, statement);

    /* Some faults show only when a larger value travels between b and c. */
    for (int i = 0; i < 30; i++)
        http_status(a->port, text("PUT /%d", i), text("%3000s", ""));
    wait_for_eviction();
    bulk_put(a, 100, 3000);
    put(a, "/key", "new");
    FILE *readers[] = {http_start(b->port, "GET /key", "", NULL),
                       http_start(c->port, "GET /key", "", NULL)};
    load_stop();

    load_start("a", SEAMLESS);
    long view = status_view(a);
    sleep_ms(SEVERAL_RETRIES_MS);
    assert_int_equal(status_view(a), view);
    network_repair();
    cluster_settle();
    load_finish();

    for (size_t i = 0; i < COUNT(readers); i++) {
        struct response response = request_end(readers[i]);
        if (response.status != 503)
            assert_string_equal(response.body, "new");
    }
}

TEST_CASE(link_drops_packets_in_one_direction) {
    check_broken_link("drop", false);
}

/* To each of the two nodes, it looks as if the other one had exited. */
TEST_CASE(link_resets_connections) {
    check_broken_link("meta l4proto tcp reject with tcp reset", true);
}

/* A wrong MTU does this. Heartbeats get through, but a view does not. */
TEST_CASE(link_drops_large_packets) {
    check_broken_link("ip length gt 1000 drop", true);
}

/* ---- Copies that are interrupted. A slow link makes them last. */

/* The pause of a briefly gives c another reason for not being ready. On a busy
 * machine, that reason may last long enough to be logged too. */
TEST_CASE(long_catch_up_is_logged_once) {
    enum { PAUSE_MS = 800, TIME_TO_LOG_MS = 3000 };
    const char *line = "this node is catching up";

    network_create(PLAIN_SERVER);
    cluster_add("ab");
    bulk_put(a, 1, 16 * MIB);
    network_limit(c, "10mbit");
    cluster_spawn("c");
    WAIT_UNTIL(node_logged(c, line) > 0);

    kill(a->pid, SIGSTOP);
    sleep_ms(PAUSE_MS);
    kill(a->pid, SIGCONT);
    sleep_ms(TIME_TO_LOG_MS);
    assert_in_range(node_logged(c, line), 1,
                    1 + node_logged(c, "is unavailable"));
}

/* When a pauses, b and c have the beginning of some logs. If they took those
 * for complete, they would evict a, and then make it discard its logs. */
TEST_CASE(half_refilled_nodes_do_not_evict_the_complete_one) {
    enum { VALUES = 500, LEN = 16000, LONGER_THAN_A_FAILOVER_MS = 3000 };

    network_start("");
    bulk_put(a, VALUES, LEN);
    load_start("a", OUTAGE);
    cluster_kill("bc");
    MUST("rm -r b c");
    network_limit(b, "10mbit");
    network_limit(c, "10mbit");
    cluster_spawn("bc");
    WAIT_UNTIL(
        (sleep_ms(100), shell("[ $(cat [bc]/[0-9]* 2>cat.log | wc -c) -gt %d ]",
                              VALUES * LEN / 3) == 0));

    kill(a->pid, SIGSTOP);
    network_limit(b, "10gbit");
    network_limit(c, "10gbit");
    sleep_ms(LONGER_THAN_A_FAILOVER_MS);
    kill(a->pid, SIGCONT);
    cluster_settle();
    bulk_expect(b, VALUES, LEN);
    load_finish();
}

/* c comes back empty as the tail of both "a c (b)" and "b c (a)". If it closed
 * the link to each learner, it would keep breaking off the other copy. */
TEST_CASE(empty_tail_with_learners_finishes_its_copies) {
    network_start("");
    cluster_add("d");
    bulk_put(a, 500, 16000);
    network_limit_all("2mbit");
    node_kill(d);
    WAIT_UNTIL(status_chains_with(a, d) == 0);
    int learners = node_logged(c, "has begun to catch up");
    assert_int_equal(http_status(a->port, "DELETE /_nodes/delete/d", NULL),
                     202);
    WAIT_UNTIL(node_logged(c, "has begun to catch up") >= learners + 3);

    node_kill(c);
    MUST("rm -r c");
    node_spawn(c);
    WAIT_UNTIL(
        shell("sleep 0.1; find c -name '*.log' -size +99k | grep -q .") == 0);
    network_limit_all("10gbit");
    cluster_settle();
    bulk_expect(a, 500, 16000);
}

/* ---- Addresses */

/* Nodes a and b share a host, and so do c and d. */
TEST_CASE(replicas_are_on_different_hosts) {
    namespace_require();
    if (shell("ip link set lo up && ip address show lo | grep -q ::1") != 0)
        test_skip("this system has no IPv6");
    cluster_create();
    b->flags = text("%s -host localhost", b->flags);
    c->host = d->host = "127.0.0.2";
    c->flags = d->flags = text("%s -host 127.0.0.2", c->flags);
    e->flags = text("-etcd %s -host ::1 -listen ::", etcd_urls("[::1]"));
    cluster_add("abcde");

    assert_int_equal(status_chains_with(a, e), PARTITIONS);
    assert_int_equal(status_chains_with(a, a) + status_chains_with(a, b),
                     PARTITIONS);
    assert_true(status_has(a, text("\"localhost:%d\"", b->port)));
    char *replicas = http(a->port, "GET /_nodes/key", "", NULL).body;
    assert_non_null(strstr(replicas, text("\"[::1]:%d\"", e->port)));
    load_start("abcde", SEAMLESS);
    load_finish();
}
