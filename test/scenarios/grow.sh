#!/bin/sh
# A cluster of one node grows to three nodes and then to five. Clients see no
# errors, and etcd spreads to the new nodes without any help from the operator.
. test/lib/operations.sh

start_first_node
start_writer

start_workload 1
join 2 1
join 3 1
wait_until_settled
stop_workload 0
expect_fault_tolerance

# Node 5 joins through a node that does not run etcd.
start_workload 1 2 3
join 4 3
wait_until_ready 4
join 5 4
wait_until_settled
stop_workload 0
expect_fault_tolerance

pass_if_nothing_is_lost 5
