#!/bin/sh
# One node of three is paused. Its connections stay open, so the other nodes can
# detect the failure only through missing heartbeats. They keep serving
# requests, and the node rejoins when it resumes.
. test/lib/scenario.sh
. test/lib/workload.sh

start_cluster
write_fixed_keys 1
start_workload 1 2

send_signal STOP n3
wait_until_evicted 3 1
wait_for_workload_progress

# Check n1 first, because n3 still has its old view when it resumes.
send_signal CONT n3
wait_until_rebalanced 1
wait_until_rebalanced 3

stop_workload 1
expect_fixed_keys 3
pass "$workload_summary"
