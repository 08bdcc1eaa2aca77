#!/bin/sh
# Each node in turn moves to another address and keeps its name and its data
# directory. The nodes keep their -initialCluster, in which every address is
# wrong by the end. Clients of the other nodes see no errors.
. test/lib/operations.sh

# move NODE NEW_MACHINE OTHER_NODE
move() {
    start_workload "$3"
    stop_process "n$1"
    mv "$dir/n$1" "$dir/n$2"
    start_cluster_node "$2" -name "n$1"
    wait_until_settled
    stop_workload 0
    expect_fault_tolerance
}

start_cluster
start_writer
move 1 4 2
move 2 5 3
move 3 6 4
etcd_runs_on 4 '4 5 6' || fail "etcd runs on the machines $(etcd_nodes 4)"
pass_if_nothing_is_lost 6
