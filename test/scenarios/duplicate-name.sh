#!/bin/sh
# A second container is started with the name of a member and an empty volume.
# It exits if the real node is running, and also if the real node is just being
# restarted. The real node keeps its place.
. test/lib/operations.sh

expect_duplicate_to_exit() {
    expect_exit n4 1
    tail -n 1 "$dir/n4.log" | grep -q -- -name ||
        fail "the error message does not mention -name"
    rm -rf "$dir/n4"
}

start_cluster
start_writer

start_workload 1 2 3
join 4 1 -name n3
expect_duplicate_to_exit
stop_workload 0

start_workload 1 2
stop_process n3
wait_for 20 "n3 to be evicted" stores_nothing 3 1
join 4 1 -name n3
wait_for 20 "the duplicate to wait" reports 4 'has not joined'
restart_node 3
expect_duplicate_to_exit
wait_until_settled
stop_workload 0
expect_fault_tolerance

pass_if_nothing_is_lost 3
