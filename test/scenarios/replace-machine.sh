#!/bin/sh
# A machine that runs etcd is lost, and a machine with another address replaces
# it. This happens twice: the first replacement has a new name, and the second
# one takes over the name of the lost node. Clients see no errors.
. test/lib/operations.sh

start_cluster
start_writer

destroy_node 3
wait_for 20 "/_ready to report the lost etcd member" reports 1 '^degraded: etcd'
start_workload 1 2
remove 3 1
join 4 1
wait_until_settled
stop_workload 0
expect_fault_tolerance

destroy_node 2
start_workload 1 4
join 5 1 -name n2
wait_until_settled
stop_workload 0
expect_fault_tolerance

pass_if_nothing_is_lost 5
