#!/bin/sh
# A node returns with an old copy of its data directory, and then with an empty
# directory. It catches up both times, and clients see no errors.
. test/lib/scenario.sh
. test/lib/workload.sh

restart_n3_under_load() {
    start_workload 1 2
    start_cluster_node 3
    wait_until_ready 3
    wait_until_rebalanced 1
    stop_workload 0
    expect_fixed_keys 3 '?stale'
}

start_cluster
write_fixed_keys 1

# Copy the directory, and then let n3 store newer data.
kill_node 3
cp -R "$dir/n3" "$dir/old-copy"
restart_n3_under_load

kill_node 3
rm -rf "$dir/n3"
mv "$dir/old-copy" "$dir/n3"
restart_n3_under_load

kill_node 3
rm -rf "$dir/n3"
restart_n3_under_load

pass "$workload_summary"
