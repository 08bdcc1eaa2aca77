/*
 * cluster_network.c - Broken links, interrupted transfers, and addresses.
 */
#include "network.h"

/* ---- Broken links */

TEST_CASE(isolated_node_goes_unnoticed_and_serves_no_old_value) {
    network_create();
    cluster_add("abcd");
    char *key = key_placed("c", "");
    put(a, key, "old");
    WAIT_UNTIL(node_stores(c, "old"));
    load_start("abd", SEAMLESS);

    /* Node c gets these requests before it has noticed anything. */
    network_isolate(c);
    put(a, key, "new");
    FILE *writer = http_start(c, "PUT /other", "", "refused");
    http_expect(c, text("GET %s", key), "", NULL, 503);
    assert_int_equal(http_finish(writer).status, 503);
    WAIT_UNTIL(!is_ready(c));
    await_unreachable(a, 1);

    network_repair();
    cluster_settle();
    expect_read(c, "/other", NULL);
    load_finish();
}

/* The link between b and c breaks in three ways. The second looks to each node
 * as if the other had exited. The third is what a wrong MTU does: pings get
 * through, but the larger values of the load do not. */
TEST_CASE(broken_link_goes_unnoticed) {
    static const char *const statements[] = {
        "drop",
        "meta l4proto tcp reject with tcp reset",
        "ip length gt 1000 drop",
    };
    enum { LONGER_THAN_A_TIMEOUT_MS = 6000 };

    network_create();
    cluster_add("abcd");
    load_start("abcd", SEAMLESS);
    for (size_t i = 0; i < COUNT(statements); i++) {
        network_break(b, c, statements[i]);
        if (i > 0)
            network_break(c, b, statements[i]);
        sleep_ms(LONGER_THAN_A_TIMEOUT_MS);
        load_progress();
        network_repair();
        cluster_settle();
    }
    load_finish();
}

/* ---- Transfers that are interrupted. A slow link makes them last. */

/* Node c is killed when it has a part of what it had lost. Its logs look sound
 * at its next start, but it must not vote with b, which lacks the keys. */
TEST_CASE(half_refilled_node_has_no_vote) {
    struct batch keys = {"/keys/", 200, 30000};

    network_create();
    cluster_add("abc");
    node_kill(b);
    batch_put(a, keys);
    node_kill(c);
    MUST("rm -r c");
    network_limit(c, "10mbit");
    node_spawn(c);
    WAIT_UNTIL(status_has(a, "\"moving\":true"));
    network_limit(b, "10mbit");
    node_spawn(b);
    network_await_transfer(c);

    cluster_kill("ac");
    network_limit(b, "10gbit");
    network_limit(c, "10gbit");
    node_spawn(c);
    WAIT_UNTIL(is_listening(c));
    await_unreachable(c, 1);
    sleep_ms(MOMENT_MS);
    WAIT_UNTIL(!is_ready(b) && !is_ready(c));

    cluster_add("a");
    node_kill(a);
    batch_expect(c, keys);
}

/* The move lasts, so that a node can die in the middle of it. The newcomer and
 * an old replica each do so once. */
TEST_CASE(move_survives_the_death_of_a_node) {
    struct batch keys = {"/keys/", 200, 30000};

    network_create();
    cluster_add("abc");
    batch_put(a, keys);
    load_start("ab", MOVING);
    network_limit(d, "10mbit");
    node_spawn(d);
    network_await_transfer(d);
    assert_true(status_has(a, "Joining"));
    batch_expect_listed(a, keys);

    node_kill(d);
    load_progress();
    network_limit(d, "10gbit");
    node_start(d);
    await_unreachable(a, 0);
    await_unreachable(b, 0);
    node_kill(c);
    WAIT_UNTIL(status_has(d, "\"moving\":false"));
    batch_expect(d, keys);
    load_finish();
}

/* ---- Addresses */

TEST_CASE(nodes_have_names_and_ipv6_addresses) {
    network_create();
    if (shell("ip address show lo | grep -q ::1") != 0)
        test_skip("this system has no IPv6");

    /* These three nodes run on the router. */
    a->prefix = "";
    a->host = NULL;
    a->flags = text("%s -host localhost", e->flags);
    e->flags = text("-etcd http://[::1]:%d -host ::1 -listen ::", etcd.port);
    cluster_add("aef");

    assert_true(status_has(f, text("\"localhost:%d\"", a->port)));
    assert_true(status_has(f, text("\"[::1]:%d\"", e->port)));
    load_start("aef", SEAMLESS);
    load_finish();
}
