#!/bin/sh
# A fourth node joins, and then one of the founders is decommissioned. It exits
# once its partitions have moved. Clients see no errors.
. test/lib/operations.sh

start_cluster
write_fixed_keys 1
start_workload 2 3

join 4 1
wait_until_ready 4
wait_until_rebalanced 4

decommission 1 2
wait_until_rebalanced 2

stop_workload 0
expect_fixed_keys 4
pass "$workload_summary"
