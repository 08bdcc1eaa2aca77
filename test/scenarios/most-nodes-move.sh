#!/bin/sh
# Two of three nodes move to new addresses at once, so etcd loses its majority.
# The operator recovers etcd on one of them and restarts the others with -join.
# The node that has not moved knows only the old addresses, and is still an etcd
# member according to its own view.
. test/lib/operations.sh

start_cluster
start_writer
wait_until_settled
kill_nodes 1 2 3
mv "$dir/n1" "$dir/n4"
mv "$dir/n2" "$dir/n5"

start_cluster_node 4 -name n1
recover_etcd 4
join 5 4 -name n2
join 3 4
expect_fault_tolerance
pass_if_nothing_is_lost 3
