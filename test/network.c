/*
 * network.c - Machines and a router, made of namespaces. See network.h.
 */
#include "network.h"

#define ROUTER "10.0.0.1"

static bool namespace_is_possible(void) {
    return system("unshare -rn sh -ec 'ip link add type veth;"
                  " nft add table ip router;"
                  " echo 1 >/proc/sys/net/ipv4/ip_forward' 2>/dev/null") == 0;
}

/* Before main() begins, start this program again in the namespace. */
__attribute__((constructor)) static void namespace_enter(void) {
    setenv("PATH", text("%s:/usr/sbin:/sbin", getenv("PATH")), true);
    if (getenv("IN_NAMESPACE") != NULL && system("ip link set lo up") != 0)
        exit(1);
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

void network_repair(void) {
    MUST(
        "nft 'flush ruleset; add table ip router;"
        " add chain ip router forward { type filter hook forward priority 0; };"
        " add chain ip router input { type filter hook input priority 0; }'");
}

void network_create(void) {
    namespace_require();
    MUST("ip address replace " ROUTER " dev lo &&"
         " echo 1 >/proc/sys/net/ipv4/ip_forward");
    network_repair();
    cluster_create();
    for (const char *name = "abcd"; *name != '\0'; name++)
        machine_create(node_named(*name));
}

void network_break(const struct node *from, const struct node *to,
                   const char *statement) {
    MUST("nft add rule ip router forward ip saddr %s ip daddr %s %s",
         from->host, to->host, statement);
}

void network_isolate(const struct node *node) {
    MUST("nft 'add rule ip router forward ip saddr %s drop;"
         " add rule ip router forward ip daddr %s drop;"
         " add rule ip router input ip saddr %s tcp sport != %d drop'",
         node->host, node->host, node->host, node->port);
}

void network_limit(const struct node *node, const char *rate) {
    MUST("tc qdisc replace dev %s root tbf rate %s burst 64k latency 20ms",
         node->host, rate);
}

void network_await_transfer(const struct node *node) {
    WAIT_UNTIL(shell("tc -s qdisc show dev %s |"
                     " awk '/Sent/ { sent = $2 } END { exit sent < %zu }'",
                     node->host, MIB) == 0);
}
