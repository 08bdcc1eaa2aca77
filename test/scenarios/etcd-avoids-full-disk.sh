#!/bin/sh
# An etcd member is decommissioned, and two nodes could take its place. The one
# that has joined first has a full disk, so etcd must move to the other one.
. test/lib/operations.sh

# The small disk is a tmpfs in a mount namespace that only the node can see.
# This script mounts it on the directory $0 and runs the command in "$@".
MOUNT_AND_RUN="mount -t tmpfs -o size=16m none \"\$0\" && exec \"\$@\""

mkdir "$dir/n4"
if ! error=$(unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n4" true 2>&1); then
    skip "this user cannot mount a tmpfs in a new namespace ($error)"
fi

start_cluster -partitions 8
spawn n4 on_machine 4 unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n4" \
    "$ESTORAJE" -name n4 -host "$(bare_host 4)" -dataPath "$dir/n4" \
    -join "http://$(url 1)"
wait_until_settled
join 5 1
wait_until_settled

head -c 16000000 /dev/zero >"/proc/$(pid_of n4)/cwd/filler" 2>/dev/null
for node in 1 2 3 5; do
    wait_for 20 "n$node to see the full disk" reports $node 'n4 is full'
done
remove 1 2
wait_for 30 "etcd to leave n1" not etcd_runs_on 2 '1 2 3'
etcd_runs_on 2 '2 3 5' || fail "etcd runs on the nodes $(etcd_nodes 2)"
wait_for 20 "the etcd on n5 to work" is_etcd_healthy 5
pass "etcd moved to the node that had space"
