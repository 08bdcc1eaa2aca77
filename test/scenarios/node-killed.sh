#!/bin/sh
# One node of three is killed. The other two keep serving requests, and the node
# rejoins when it is restarted. Only the write in flight may return 504.
. test/lib/scenario.sh
. test/lib/workload.sh

start_cluster
write_fixed_keys 1
start_workload 1 2

kill_node 3
wait_until_evicted 3 1
wait_for_workload_progress

start_cluster_node 3
wait_until_ready 3
wait_until_rebalanced 1

stop_workload 1
expect_fixed_keys 3
pass "$workload_summary"
