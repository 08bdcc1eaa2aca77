#!/bin/sh
# A log is corrupted while its node is stopped. The node refuses to start and
# names the file. Once the operator has run -salvage, the node fetches the lost
# records from the other replicas.
. test/lib/scenario.sh

# This offset is in the middle of the log, where corruption cannot be mistaken
# for a torn write.
CORRUPTION_OFFSET=100

start_cluster
write_fixed_keys 1
stop_process n3

# shellcheck disable=SC2012 # Only ls can sort by size, and the names are plain.
largest_log=$(ls -S "$dir/n3/"*.log | head -n 1)
log_name=$(basename "$largest_log")
printf garbage |
    dd of="$largest_log" bs=1 seek=$CORRUPTION_OFFSET conv=notrunc 2>/dev/null

start_cluster_node 3
expect_exit n3 1
tail -n 1 "$dir/n3.log" | grep -qF "$log_name" ||
    fail "the error message does not name $log_name"

"$ESTORAJE" -dataPath "$dir/n3" -salvage >"$dir/report" 2>&1 ||
    fail "-salvage failed: $(cat "$dir/report")"
grep -q "^$log_name: corrupt at byte" "$dir/report" ||
    fail "-salvage did not report the loss: $(cat "$dir/report")"

start_cluster_node 3
wait_until_ready 3
wait_until_rebalanced 3
expect_fixed_keys 3 '?stale'

pass "n3 reported that $log_name was corrupt, and recovered after -salvage"
