#!/bin/sh
# The three founders share a zone. When nodes join in two other zones, etcd
# spreads to one member in each zone. The cluster then survives the loss of the
# founders' whole zone.
. test/lib/operations.sh

start_cluster -zone a
start_writer
join 4 1 -zone b
join 5 1 -zone c
wait_for 60 "etcd to spread over the zones" etcd_runs_on 5 '[123] 4 5'
wait_until_settled

kill_nodes 1 2 3
for node in 1 2 3; do
    wait_for 20 "n$node to be evicted" stores_nothing $node 5
done
write_fixed_keys 5
expect_acknowledged_keys 5

for node in 1 2 3; do
    restart_node $node
done
pass_if_nothing_is_lost 1
