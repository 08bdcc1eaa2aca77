#!/bin/sh
# Three new machines replace the three founders, and clients see no errors.
# Afterwards the new nodes can restart, although their -join flags name a
# machine that no longer exists.
. test/lib/operations.sh

start_cluster
start_writer
for node in 4 5 6; do
    join $node 1
done
wait_until_settled

start_workload 4 5 6
for node in 1 2 3; do
    remove $node 4
done
for node in 1 2 3; do
    expect_exit n$node $EXIT_REMOVED
done
wait_until_settled
stop_workload 0
expect_fault_tolerance

kill_nodes 4 5 6
for node in 4 5 6; do
    restart_node $node
done
expect_fault_tolerance

pass_if_nothing_is_lost 6
