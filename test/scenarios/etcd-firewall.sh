#!/bin/sh
# Two nodes join a cluster of one, but a firewall blocks their etcd ports. The
# new etcd cannot form a majority. The cluster keeps serving requests, /_ready
# reports the problem, and etcd starts to work once the ports are open.

# A firewall needs machines that have their own networks.
if [ "${NETWORK:-loopback}" = loopback ]; then
    NETWORK=ipv4
fi
. test/lib/operations.sh

# The outage must outlast every timeout that concerns etcd.
OUTAGE_SECONDS=10

# block_etcd_ports MACHINE
block_etcd_ports() {
    on_machine "$1" nft -f - <<'END' &
table inet firewall {
    chain input {
        type filter hook input priority 0
        iifname eth0 tcp dport 2379-2380 drop
    }
}
END
    wait $! || skip "nft cannot create a firewall"
}

block_etcd_ports 2
block_etcd_ports 3
start_first_node
start_writer

start_workload 1
join 2 1
join 3 1
wait_for 60 "etcd to move to the new nodes" etcd_runs_on 1 '1 2 3'
sleep $OUTAGE_SECONDS
reports 1 '^degraded: etcd' || fail "/_ready does not report the problem"
expect_acknowledged_keys 1

for machine in 2 3; do
    (on_machine $machine nft delete table inet firewall)
done
wait_until_settled
stop_workload 0
expect_fault_tolerance

pass_if_nothing_is_lost 3
