/*
 * cluster_network.c - Networks that are broken or slow, and much data.
 *
 * This program runs as root of a user namespace of its own, so it needs Linux
 * but no privileges. Each node is on a "machine", which is a network namespace
 * with one cable to a router. etcd and the clients are on that router, where
 * nft drops or rejects packets. tc makes a cable slow.
 */
#include "cluster.h"

#define ROUTER "10.0.0.1"

/* ---- Machines */

static bool namespace_is_possible(void) {
    return system("unshare -rn sh -ec 'ip link add type veth;"
                  " nft add table ip router;"
                  " echo 1 >/proc/sys/net/ipv4/ip_forward' 2>/dev/null") == 0;
}

/* Before main() begins, start this program again in the namespace. */
__attribute__((constructor)) static void namespace_enter(void) {
    setenv("PATH", text("%s:/usr/sbin:/sbin", getenv("PATH")), true);
    if (getenv("IN_NAMESPACE") == NULL && namespace_is_possible())
        execlp("unshare", "unshare", "-rn", "env", "IN_NAMESPACE=1",
               realpath("/proc/self/exe", NULL), (char *)NULL);
}

static void namespace_require(void) {
    if (getenv("IN_NAMESPACE") == NULL)
        test_skip("this system does not allow `unshare -rn` with veth and nft");
    etcd_host = "0.0.0.0";
}

/* Give a node a machine. Both ends of its cable are named after its address,
 * which is never reused, because a namespace takes a while to disappear. */
static void machine_create(struct node *node, const char *prefix) {
    static int count = 1;
    char *host = text("10.0.0.%d", ++count);
    char *marker = text("%s.machine", node->name);
    pid_t pid =
        process_start("exec unshare -n sh -c 'touch %s; sleep 600'", marker);

    WAIT_UNTIL(access(marker, F_OK) == 0);
    node->host = host;
    node->prefix = text("nsenter -t %d -n %s", (int)pid, prefix);
    node->flags = text("-etcd %s -host %s", etcd_urls(ROUTER), host);
    MUST("ip link add name %s up type veth peer name %s netns %d &&"
         " ip route add %s dev %s src " ROUTER,
         host, host, (int)pid, host, host);
    MUST("nsenter -t %d -n sh -ec 'ip link set lo up; ip link set dev %s up;"
         " ip address add %s peer " ROUTER " dev %s;"
         " ip route add default via " ROUTER "'",
         (int)pid, host, host, host);
}

static void network_repair(void) {
    MUST(
        "nft 'flush ruleset; add table ip router;"
        " add chain ip router forward { type filter hook forward priority 0; };"
        " add chain ip router input { type filter hook input priority 0; }'");
}

/* Start etcd, and prepare machines for a to d, which will run with `prefix`. */
static void network_create(const char *prefix) {
    namespace_require();
    MUST("ip link set lo up && ip address replace " ROUTER " dev lo &&"
         " echo 1 >/proc/sys/net/ipv4/ip_forward");
    network_repair();
    cluster_create();
    for (const char *name = "abcd"; *name != '\0'; name++)
        machine_create(node_named(*name), prefix);
}

/* Call network_create(), and start a, b and c. */
static void network_start(const char *prefix) {
    network_create(prefix);
    cluster_add("abc");
}

/* Apply an nft statement, such as "drop", to the packets in one direction. */
static void network_break(const struct node *from, const struct node *to,
                          const char *statement) {
    MUST("nft add rule ip router forward ip saddr %s ip daddr %s %s",
         from->host, to->host, statement);
}

/* Limit what a node can receive. */
static void network_limit(const struct node *node, const char *rate) {
    MUST("tc qdisc replace dev %s root tbf rate %s burst 64k latency 20ms",
         node->host, rate);
}

/* Wait until a node has received a MiB since its limit was set. */
static void network_await_transfer(const struct node *node) {
    WAIT_UNTIL(shell("tc -s qdisc show dev %s |"
                     " awk '/Sent/ { sent = $2 } END { exit sent < %zu }'",
                     node->host, MIB) == 0);
}

static void network_limit_all(const char *rate) {
    for (const char *name = "abcd"; *name != '\0'; name++)
        network_limit(node_named(*name), rate);
}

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

/* ---- Slow links */

/* Heartbeats and the writes of clients must not queue behind the old data. */
TEST_CASE(join_over_100_mbit_goes_unnoticed) {
    network_start(PLAIN_SERVER);
    bulk_put(a, 6, 8 * MIB);
    bulk_put(a, 300, 60000);
    load_start("abc", SEAMLESS);
    network_limit(d, "100mbit");
    cluster_add("d");
    load_finish();
    assert_int_equal(node_logged(a, "is evicted"), 0);
    bulk_expect(d, 6, 8 * MIB);
}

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

/* Values just below 64 KiB keep the link to b full, but they must take turns
 * with the pieces of a larger one. */
TEST_CASE(large_value_crosses_a_link_that_small_ones_fill) {
    network_start(PLAIN_SERVER);
    network_limit(b, "50mbit");
    file_write("value", repeated('v', 60000), 60000);
    for (int i = 0; i < 40; i++)
        process_start("exec curl -s --noproxy '*' -T value"
                      " '%s:%d/small%d?[1-9999]' >curl.log",
                      a->host, a->port, i);
    WAIT_UNTIL(http_status(a->port, "HEAD /small39", NULL) == 200);
    bulk_put(a, 10, 200000);
}

/* The room that c reports says nothing of the records that are still on their
 * way to c. If the heads spent that room again, c would run out and exit. */
TEST_CASE(small_disk_behind_a_slow_link_is_not_overrun) {
    enum { DISK_MIB = 32, VALUES = 64 };

    network_create("");
    node_limit_disk(c, DISK_MIB);
    cluster_add("abc");
    put(a, "/key", "value");
    long view = status_view(a);

    network_limit(c, "100mbit");
    assert_in_range(flood(a, "/flood", VALUES, VALUES), 1, DISK_MIB);
    expect_read(c, "/key", "value");
    assert_int_equal(status_view(a), view);
}

/* One write ends all the waits, and the results need five seconds to reach d.
 * If the heartbeats queued behind them, the chains of d would stop serving. */
TEST_CASE(herd_of_waiting_reads_does_not_starve_the_leases) {
    FILE *waiters[500];
    char *value = repeated('v', 60000);

    network_start(PLAIN_SERVER);
    cluster_add("d");
    char *key = key_with_rank(d, "/key", -1);
    load_start("abc", SEAMLESS);
    long view = status_view(a);

    network_limit(d, "50mbit");
    for (size_t i = 0; i < COUNT(waiters); i++)
        waiters[i] = http_start(d->port, text("GET %s?wait=25", key), "", NULL);

    /* This read takes the same way as the waiting ones, and follows them. */
    http_expect(d->port, text("GET %s", key), "", NULL, 404);
    put(a, key, value);
    WAIT_UNTIL(node_metric(a, "forwards_waiting") == 1 ||
               node_metric(b, "forwards_waiting") == 1 ||
               node_metric(c, "forwards_waiting") == 1);
    for (size_t i = 0; i < COUNT(waiters); i++) {
        struct response response = request_end(waiters[i]);

        assert_int_equal(response.status, 200);
        assert_true(strcmp(response.body, value) == 0);
        response_free(response);
    }
    assert_int_equal(status_view(a), view);
    load_finish();
}

/* Keep 6 MB of small writes to one key under way through a node, and expect a
 * larger write to the same key to succeed meanwhile. */
static void expect_write_to_pass_a_flood(const struct node *node) {
    enum { WRITERS = 1500 };
    const char *script = "wrk.method = 'PUT'; wrk.body = ('v'):rep(4096)";
    char *key = key_with_rank(a, "/key", 0);

    file_write("put.lua", script, strlen(script));
    double responses = node_metric(node, "responses_2xx_total");
    process_start("ulimit -n $(ulimit -Hn); exec wrk -t1 -c%d -d90 -s put.lua"
                  " http://%s:%d%s >wrk.log",
                  WRITERS, node->host, node->port, key);
    WAIT_UNTIL(node_metric(node, "responses_2xx_total") > responses + WRITERS);
    put(node, key, repeated('v', 5000));
}

/* Small values need not wait for the window, so they must not use it up. */
TEST_CASE(small_writes_do_not_starve_larger_ones_at_the_head) {
    network_start(PLAIN_SERVER);
    network_limit(b, "100mbit");
    expect_write_to_pass_a_flood(a);
}

/* The same holds for the lane through which b forwards them. */
TEST_CASE(small_writes_do_not_starve_larger_ones_in_a_lane) {
    network_start(PLAIN_SERVER);
    network_limit(a, "100mbit");
    expect_write_to_pass_a_flood(b);
}

/* A replica hands a long wait back to d after five seconds. That message is
 * behind a value that needs 13 seconds, and arrives after the read's deadline.
 * Nothing has failed, so d must forward the read again. */
TEST_CASE(waiting_read_outlasts_a_slow_transfer_of_its_partition) {
    network_start(PLAIN_SERVER);
    cluster_add("d");
    char *key = key_with_rank(d, "/key", -1);
    put(a, key, repeated('v', 16 * MIB));

    network_limit(d, "10mbit");
    FILE *waiter = http_start(d->port, text("GET %s?wait=6", key),
                              "If-None-Match: *\r\n", NULL);
    http_expect(d->port, text("GET %s", key), "", NULL, 200);
    assert_int_equal(request_end(waiter).status, 304);
}

/* Return whether these nodes are a key's replicas, head first. */
static bool chain_is(const char *key, const char *names) {
    for (int rank = 0; names[rank] != '\0'; rank++)
        if (rank_of(node_named(names[rank]), key) != rank)
            return false;
    return true;
}

/* A read of a large value is forwarded twice: to learn the size, and to fetch
 * the value. Each time, it loses its replica, and must start over at another.
 * When b dies, the read is past its deadline, but only because of the link. */
TEST_CASE(read_that_has_waited_long_survives_the_death_of_its_replica) {
    enum { TIMEOUT_MS = 5000 };

    network_start(PLAIN_SERVER);
    cluster_add("d");
    char *key = "/key";
    for (int i = 0; !chain_is(key, "abc"); i++)
        key = text("/key%d", i);
    put(a, key, repeated('v', 16 * MIB));

    network_limit(d, "10mbit");
    kill(a->pid, SIGSTOP);
    FILE *reader = http_start(d->port, text("GET %s", key), "", NULL);
    network_await_transfer(d);
    kill(a->pid, SIGCONT);

    assert_false(http_has_input(reader, TIMEOUT_MS));
    WAIT_UNTIL(chain_is(key, "abc"));
    node_kill(b);
    network_limit(d, "10gbit");
    assert_int_equal(request_end(reader).status, 200);
}

/* The write needs over a second to reach c. If c exited meanwhile, a could not
 * know that the write has not been applied, and would answer 504. */
TEST_CASE(stopping_head_hands_back_a_write_that_is_on_its_way) {
    network_start(PLAIN_SERVER);
    char *line = text("PUT %s", key_with_rank(c, "/key", 0));
    network_limit(c, "50mbit");
    FILE *writer = http_start(a->port, line, "", repeated('v', 8 * MIB));
    network_await_transfer(c);
    node_stop(c);
    assert_int_equal(request_end(writer).status, 201);
}

/* When b retires, the marker of the new epoch has to follow a large value to c.
 * Requests just wait for that, so a load balancer must not drop a or c. */
TEST_CASE(nodes_stay_ready_while_a_new_epoch_waits_for_a_link) {
    network_start(PLAIN_SERVER);
    char *key = "/key";
    for (int i = 0; !chain_is(key, "acb"); i++)
        key = text("/key%d", i);

    network_limit(c, "50mbit");
    FILE *writer =
        http_start(a->port, text("PUT %s", key), "", repeated('v', 12 * MIB));
    network_await_transfer(c);
    kill(b->pid, SIGTERM);
    while (!http_has_input(writer, 100)) {
        assert_int_equal(http_status(a->port, "GET /_ready", NULL), 200);
        assert_int_equal(http_status(c->port, "GET /_ready", NULL), 200);
    }
    assert_int_equal(request_end(writer).status, 201);
    assert_int_equal(node_wait(b), 0);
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
