#!/bin/sh
# With -replicas 5, etcd grows to five members as well. The cluster therefore
# survives the loss of two nodes at once.
. test/lib/operations.sh

start_cluster -replicas 5
start_writer
join 4 1
join 5 1
wait_for 60 "etcd to run on all nodes" etcd_runs_on 5 '1 2 3 4 5'
wait_until_settled

kill_nodes 1 2
for node in 1 2; do
    wait_for 20 "n$node to be evicted" stores_nothing $node 5
done
write_fixed_keys 5
expect_acknowledged_keys 5

restart_node 1
restart_node 2
pass_if_nothing_is_lost 1
