#!/bin/sh
# A node restarts with a -join URL that is no longer right. The URL names a host
# that does not resolve, then a machine that does not exist, and then another
# cluster while the node's own etcd is down. Each time, the node must find its
# cluster in its saved view.
. test/lib/operations.sh

start_first_node
join 2 1
wait_until_settled
write_fixed_keys 2

for outdated_host in nowhere.invalid 192.0.2.1; do
    kill_node 2
    start_node 2 -join "http://$outdated_host:8000"
    wait_until_ready 2
done

# A member must not move to a loopback address that the others cannot reach.
if [ "$NETWORK" != loopback ]; then
    kill_node 2
    join 2 1 -host 127.0.0.1
    expect_exit n2 2
    join 2 1
    wait_until_ready 2
fi

start_node 3 -initialCluster "n3=http://$(host 3):2380"
wait_until_ready 3
kill_nodes 1 2
join 2 3
wait_for 30 "n2 to find the other cluster" has_logged 2 'another cluster'
restart_node 1
wait_until_ready 2
expect_fixed_keys 2
pass "the node rejoined its own cluster every time"
