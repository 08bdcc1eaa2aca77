#!/bin/sh
# A fourth node joins, and then one of the founders is decommissioned. It exits
# once its partitions have moved. Clients see no errors.
. test/lib/scenario.sh
. test/lib/workload.sh

EXIT_REMOVED=2

start_cluster
write_fixed_keys 1
start_workload 2 3

start_cluster_node 4 -add
wait_until_ready 4
wait_until_rebalanced 4

expect_status 202 -X DELETE "$(url 2)/_nodes/delete/n1"
expect_exit n1 $EXIT_REMOVED
wait_until_rebalanced 2

stop_workload 0
expect_fixed_keys 4
pass "$workload_summary"
