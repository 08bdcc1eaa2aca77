#!/bin/sh
# A cluster of three nodes shrinks to one, and clients see no errors. The last
# node restarts with its old -initialCluster, and the cluster can grow again.
. test/lib/operations.sh

start_cluster
start_writer

start_workload 3
decommission 1 3
decommission 2 3
wait_until_settled
stop_workload 0
etcd_runs_on 3 3 || fail "etcd runs on the nodes $(etcd_nodes 3)"

kill_node 3
restart_node 3
wait_until_settled
expect_acknowledged_keys 3

join 4 3
join 5 3
expect_fault_tolerance

pass_if_nothing_is_lost 4
