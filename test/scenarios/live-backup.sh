#!/bin/sh
# The data directory of a standalone node is copied while a client writes to it.
# A node that is started on the copy has everything that was stored before.
. test/lib/scenario.sh
. test/lib/workload.sh

start_node 1
wait_until_ready 1
write_fixed_keys 1

start_workload 1
cp -R "$dir/n1" "$dir/n2"
stop_workload 0

start_node 2
wait_until_ready 2
expect_fixed_keys 2

pass "the copy contains every key that was written before the backup"
