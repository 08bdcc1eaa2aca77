#!/bin/sh
# The nodes are restarted one at a time, as in an upgrade. Clients of the other
# two nodes see no errors.
. test/lib/scenario.sh
. test/lib/workload.sh

# restart_under_load NODE OTHER_NODE OTHER_NODE
restart_under_load() {
    start_workload "$2" "$3"
    send_signal TERM "n$1"
    expect_exit "n$1" 0
    start_cluster_node "$1"
    wait_until_ready "$1"
    wait_until_rebalanced "$1"
    stop_workload 0
}

start_cluster
write_fixed_keys 1
restart_under_load 1 2 3
restart_under_load 2 3 1
restart_under_load 3 1 2
pass "$workload_summary"
