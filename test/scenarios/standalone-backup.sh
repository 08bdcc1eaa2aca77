#!/bin/sh
# A standalone node is backed up, and then founds a cluster. Later the backup is
# started at the same address without cluster flags. The other nodes must not
# take its view for theirs.
. test/lib/operations.sh

# Each start with a write raises the backup's view number by a random step, so
# that it soon exceeds the cluster's.
START_COUNT=6

start_node 1
wait_until_ready 1
write_fixed_keys 1
stop_process n1
cp -r "$dir/n1" "$dir/backup"

start_cluster
wait_until_settled
kill_node 1
mv "$dir/n1" "$dir/original"
mv "$dir/backup" "$dir/n1"
for start in $(seq $START_COUNT); do
    start_node 1
    wait_until_ready 1
    curl --fail -d "$start" "$(url 1)/only-in-the-backup"
    sleep 0.5 # The other nodes call this port every few milliseconds.
    stop_process n1
done
expect_fixed_keys 2
expect_status 404 "$(url 3)/only-in-the-backup"

# Nor may the backup's writes enter the cluster by joining.
start_cluster_node 1
expect_exit n1 1
rm -r "$dir/n1"
mv "$dir/original" "$dir/n1"
start_cluster_node 1
wait_until_settled
pass "the cluster ignored the backup"
