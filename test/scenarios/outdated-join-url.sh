#!/bin/sh
# A node restarts with a -join URL that is no longer right. First the hostname
# does not resolve. Then the URL leads to another cluster, while the node's own
# etcd is down. Both times, the node must find its cluster in its saved view.
. test/lib/operations.sh

start_first_node
join 2 1
wait_until_settled
write_fixed_keys 2

kill_node 2
start_node 2 -join http://nowhere.invalid:8000
wait_until_ready 2

start_node 3 -initialCluster "n3=http://$(host 3):2380"
wait_until_ready 3
kill_nodes 1 2
join 2 3
wait_for 30 "n2 to find the other cluster" has_logged 2 'another cluster'
restart_node 1
wait_until_ready 2
expect_fixed_keys 2
pass "the node rejoined its own cluster both times"
