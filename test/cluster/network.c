/*
 * network.c - Broken links, and addresses.
 *
 * This program runs as root of a user namespace of its own, so it needs Linux
 * but no privileges. Each node is on a "machine", which is a network namespace
 * with one cable to a router. etcd and the clients are on that router, where
 * nft drops or rejects packets.
 */
#include "../support/cluster.h"

#define ROUTER "10.0.0.1"

static bool namespace_is_possible(void) {
    return system("unshare -rn sh -ec 'ip link add type veth;"
                  " nft add table ip router;"
                  " echo 1 >/proc/sys/net/ipv4/ip_forward' 2>/dev/null") == 0;
}

/* Before main() begins, start this program again in the namespace. */
[[gnu::constructor]]
static void namespace_enter(void) {
    if (getenv("IN_NAMESPACE") != nullptr && system("ip link set lo up") != 0)
        exit(1);
    if (getenv("IN_NAMESPACE") == nullptr && namespace_is_possible())
        execlp("unshare", "unshare", "-rn", "env", "IN_NAMESPACE=1",
               realpath("/proc/self/exe", nullptr), (char *)nullptr);
}

/* Give a node a machine. Both ends of its cable are named after its address,
 * which is never reused, because a namespace takes a while to disappear. */
static void machine_create(struct node *node) {
    static int count = 1;
    char *host = text("10.0.0.%d", ++count);
    char *marker = text("%s.machine", node->name);
    pid_t pid =
        process_start("exec unshare -n sh -c 'touch %s; sleep 600'", marker);

    WAIT_UNTIL(access(marker, F_OK) == 0);
    node->host = host;
    node->prefix = text("nsenter -t %d -n", (int)pid);
    node->flags = text("-etcd http://" ROUTER ":%d -host %s", etcd.port, host);
    MUST("ip link add name %s up type veth peer name %s netns %d &&"
         " ip route add %s dev %s src " ROUTER,
         host, host, (int)pid, host, host);
    MUST("nsenter -t %d -n sh -ec 'ip link set lo up; ip link set dev %s up;"
         " ip address add %s peer " ROUTER " dev %s;"
         " ip route add default via " ROUTER "'",
         (int)pid, host, host, host);
}

/* Remove all nft rules. */
static void network_repair(void) {
    MUST(
        "nft 'flush ruleset; add table ip router;"
        " add chain ip router forward { type filter hook forward priority 0; };"
        " add chain ip router input { type filter hook input priority 0; }'");
}

/* Call cluster_create(), and prepare machines for a to d. */
static void network_create(void) {
    test_needs("ip");
    test_needs("nft");
    if (getenv("IN_NAMESPACE") == nullptr)
        test_skip("this system does not allow `unshare -rn` with veth and nft");
    etcd_host = "0.0.0.0";
    MUST("ip address replace " ROUTER " dev lo &&"
         " echo 1 >/proc/sys/net/ipv4/ip_forward");
    network_repair();
    cluster_create();
    for (const char *name = "abcd"; *name != '\0'; name++)
        machine_create(node_named(*name));
}

/* Apply an nft statement, such as "drop", to the packets in one direction. */
static void network_break(const struct node *from, const struct node *to,
                          const char *statement) {
    MUST("nft add rule ip router forward ip saddr %s ip daddr %s %s",
         from->host, to->host, statement);
}

/* Cut a node off from the other nodes and from etcd, but not from clients. */
static void network_isolate(const struct node *node) {
    MUST("nft 'add rule ip router forward ip saddr %s drop;"
         " add rule ip router forward ip daddr %s drop;"
         " add rule ip router input ip saddr %s tcp sport != %d drop'",
         node->host, node->host, node->host, node->port);
}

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
    http_expect(c, text("GET %s", key), "", nullptr, 503);
    assert_int_equal(http_finish(writer).status, 503);
    WAIT_UNTIL(!is_ready(c));
    await_unreachable(a, 1);

    network_repair();
    cluster_settle();
    expect_read(c, "/other", nullptr);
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

/* Each connection with c is reset after 4 MB, and is back at once. So c is
 * never down, but cannot get the value. */
TEST_CASE(value_that_a_link_cannot_carry_is_counted_and_not_sent_nonstop) {
    const char *reset =
        "ct bytes gt 4000000 meta l4proto tcp reject with tcp reset";

    network_create();
    if (shell("nft -c add rule ip router forward %s 2>nft.log", reset) != 0)
        test_skip("this system's nft cannot track connections");
    cluster_add("abc");
    WAIT_UNTIL(node_metric(a, "unconfirmed_records") == 0);
    network_break(a, c, reset);
    network_break(b, c, reset);
    put(a, "/key", repeated('v', 8 * MIB));
    WAIT_UNTIL(node_metric(a, "unconfirmed_records") == 1);

    /* This takes three attempts, so a or b has to pause between two of them. */
    int64_t began_at = now_ms();
    size_t bytes = cluster_io("c", "rchar:");
    WAIT_UNTIL(cluster_io("c", "rchar:") - bytes > 10 * MIB);
    assert_true(now_ms() - began_at > MOMENT_MS);
    assert_true(node_metric(c, "keys") == 0);

    network_repair();
    WITHIN_MINUTES(2, node_metric(c, "keys") == 1 &&
                          node_metric(a, "unconfirmed_records") == 0);
}

/* For a machine that is off, a router sometimes says nothing, and sometimes
 * that the machine or its network is unreachable. FreeBSD says "down". */
TEST_CASE(etcd_whose_machine_is_off_is_logged_once) {
    static const char *const statements[] = {
        "reject with icmp host-unreachable", "drop",
        "reject with icmp net-unreachable"};
    enum { LONGER_THAN_AN_ATTEMPT_MS = 4000 };

    network_create();
    cluster_add("ab");
    for (size_t i = 0; i < COUNT(statements); i++) {
        MUST("nft insert rule ip router input tcp dport %d %s", etcd.port,
             statements[i]);
        sleep_ms(LONGER_THAN_AN_ATTEMPT_MS);
    }

    /* The second call shows that the node has dealt with the first. */
    for (int i = 0; i < 2; i++) {
        node_fault(a, "host-down", true);
        node_await_hang(a, "host-down");
    }
    assert_int_equal(node_logged(a, "cannot use etcd"), 1);
}

/* Node c misses a join, and etcd is restored to the view that c knows. The
 * others cannot tell c of their view, so c confirms the old one to e. */
TEST_CASE(stale_member_does_not_let_a_newcomer_believe_a_restored_etcd) {
    network_create();
    machine_create(e);
    cluster_add("abc");
    node_kill(c);
    node_start(d);
    WAIT_UNTIL(status_has(d, "\"moving\":false"));
    etcdctl("put estoraje/view <c/view");
    for (const char *name = "abd"; *name != '\0'; name++)
        network_break(c, node_named(*name), "drop");
    node_spawn(c);
    WAIT_UNTIL(status_has(c, "\"etcd\":true"));

    expect_kept_waiting("e", "etcd has lost the newest view");
    network_repair();
    etcdctl("put estoraje/view <d/view");
    cluster_settle();
}

/* ---- Addresses */

TEST_CASE(nodes_have_names_and_ipv6_addresses) {
    network_create();
    if (shell("ip address show lo | grep -q ::1") != 0)
        test_skip("this system has no IPv6");
    if (shell("getent hosts localhost >/dev/null") != 0)
        test_skip("/etc/hosts does not have localhost");

    /* These three nodes run on the router. Many systems resolve localhost to
     * ::1 first, but the test sends its requests to 127.0.0.1. */
    a->prefix = "";
    a->host = nullptr;
    a->flags =
        text("-etcd http://localhost:%d -host localhost -listen 127.0.0.1",
             etcd.port);
    e->flags = text("-etcd http://[::1]:%d -host ::1 -listen ::", etcd.port);
    cluster_add("aef");

    assert_true(status_has(f, text("\"localhost:%d\"", a->port)));
    assert_true(status_has(f, text("\"[::1]:%d\"", e->port)));
    load_start("aef", SEAMLESS);
    load_finish();
}

/* The names of a node on a network are not known to it, so it takes any. */
TEST_CASE(only_a_node_on_loopback_refuses_a_foreign_host) {
    const char *const cases[][3] = {{"0.0.0.0", "127.0.0.1", "200"},
                                    {ROUTER, ROUTER, "200"},
                                    {"::", "[::1]", "200"},
                                    {"127.0.0.1", "127.0.0.1", "403"},
                                    {"::1", "[::1]", "403"}};

    network_create();
    if (shell("ip address show lo | grep -q ::1") != 0)
        test_skip("this system has no IPv6");
    for (size_t i = 0; i < COUNT(cases); i++) {
        char *url = text("'%s:%d/_health'", cases[i][1], e->port);

        e->flags = text("-listen %s", cases[i][0]);
        node_spawn(e);
        WAIT_UNTIL(shell("curl -fso /dev/null %s", url) == 0);
        char *status = output("curl -so /dev/null -w '%%{http_code}'"
                              " -H 'Host: page.example' %s",
                              url);
        assert_string_equal(status, cases[i][2]);
        node_stop(e);
    }
}
