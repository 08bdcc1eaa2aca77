#!/bin/sh
# A node that can never catch up joins while clients keep overwriting a few
# keys. Leaders normally postpone compaction for a learner that is behind, but
# they must not wait until their disks are full.
. test/lib/scenario.sh

DISK_MB=96
VALUE_BYTES=100000
LASTING_KEYS=200 # Enough that the learner's first copy takes a long time.
HOT_KEYS=20
WRITTEN_MB=$((3 * DISK_MB))
TIME_LIMIT_SECONDS=120
PARTITIONS=4

# The small disk is a tmpfs in a mount namespace that only the node can see.
# This script mounts it on the directory $0 and runs the command in "$@".
MOUNT_AND_RUN="mount -t tmpfs -o size=${DISK_MB}m none \"\$0\" && exec \"\$@\""

# start_node_with_small_disk NODE
start_node_with_small_disk() {
    mkdir -p "$dir/n$1"
    spawn "n$1" on_machine "$1" unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n$1" \
        "$ESTORAJE" -name "n$1" -host "$(bare_host "$1")" \
        -dataPath "$dir/n$1" -etcd "$ETCD_URL" -partitions $PARTITIONS
}

# put_values PATTERN
# Write the keys in a curl pattern through n1, and add them to $written.
put_values() {
    curl -T "$dir/value" -o /dev/null -w '%{http_code}\n' "$(url 1)/$1" \
        >"$dir/statuses"
    if grep -q 507 "$dir/statuses"; then
        fail "a write to $1 was rejected because a disk is full"
    fi
    written=$((written + $(grep -c '^20' "$dir/statuses") * VALUE_BYTES))
}

is_receiving_logs() {
    find "$dir/n$1" -name '*.log' -size +64k | grep -q .
}

mkdir "$dir/n1"
if ! error=$(unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n1" true 2>&1); then
    skip "this user cannot mount a tmpfs in a new namespace ($error)"
fi
make -s build/test/faults.so || fail "could not build the fault library"

# etcd runs on its own, because a sidecar would not fit on the small disks.
start_etcd
for node in 1 2 3; do
    start_node_with_small_disk $node
    wait_until_ready $node
done
wait_until_rebalanced 1
write_fixed_keys 1
head -c $VALUE_BYTES /dev/urandom >"$dir/value"
written=0
put_values "lasting/[1-$LASTING_KEYS]"

# The marker file makes every iteration of n4's event loop slow.
mkdir "$dir/n4"
touch "$dir/n4/little-cpu"
spawn n4 on_machine 4 env LD_PRELOAD="$PWD/build/test/faults.so" "$ESTORAJE" \
    -name n4 -host "$(bare_host 4)" -dataPath "$dir/n4" -etcd "$ETCD_URL"
wait_for 60 "n4 to start copying" is_receiving_logs 4

deadline=$(($(date +%s) + TIME_LIMIT_SECONDS))
written=0
while [ $written -lt $((WRITTEN_MB * 1000000)) ]; do
    [ "$(date +%s)" -lt $deadline ] || fail "only $written bytes were written"
    put_values "hot/[1-$HOT_KEYS]"
done
if is_rebalanced 1; then
    fail "n4 has caught up, so it was not slow enough for this test"
fi

# At its normal speed, the node finishes joining. A restart ends its probation.
kill_process n4
start_node 4 -etcd "$ETCD_URL"
wait_until_ready 4
expect_fixed_keys 4
pass "$WRITTEN_MB MB of overwrites on disks of $DISK_MB MB, and no 507"
