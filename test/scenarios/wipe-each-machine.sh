#!/bin/sh
# Each machine in turn loses its disk and restarts with its original command
# line. The node gets its data and its etcd member back. Clients of the other
# nodes see no errors.
. test/lib/operations.sh

# wipe NODE OTHER_NODE OTHER_NODE
wipe() {
    destroy_node "$1"
    start_workload "$2" "$3"
    restart_node "$1"
    wait_until_settled
    stop_workload 0
    expect_fault_tolerance
}

start_cluster
start_writer
wipe 1 2 3
wipe 2 3 1
wipe 3 1 2
pass_if_nothing_is_lost 1
