#!/bin/sh
# The disk of a standalone node fills up. Writes return 507, but reads and
# deletes still work, and deleting values makes space for new ones.
. test/lib/scenario.sh

DISK_MB=32
VALUE_BYTES=1000000
TOO_MANY_VALUES=40

# The small disk is a tmpfs in a mount namespace that only the node can see.
# This script mounts it on the directory $0 and runs the command in "$@".
MOUNT_AND_RUN="mount -t tmpfs -o size=${DISK_MB}m none \"\$0\" && exec \"\$@\""

mkdir "$dir/n1"
if ! error=$(unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n1" true 2>&1); then
    skip "this user cannot mount a tmpfs in a new namespace ($error)"
fi
spawn n1 on_machine 1 unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n1" \
    "$ESTORAJE" -host "$(bare_host 1)" -dataPath "$dir/n1"
wait_until_ready 1
write_fixed_keys 1

# Store large values until one is rejected.
head -c $VALUE_BYTES /dev/urandom >"$dir/value"
stored=0
while curl --fail -T "$dir/value" "$(url 1)/large/$stored"; do
    stored=$((stored + 1))
    if [ $stored -ge $TOO_MANY_VALUES ]; then
        fail "a disk of $DISK_MB MB accepted $stored values of 1 MB"
    fi
done
expect_status 507 -T "$dir/value" "$(url 1)/large/$stored"

# Everything that was acknowledged can still be read and deleted.
expect_fixed_keys 1
for i in $(seq 0 $((stored - 1))); do
    expect_status 200 "$(url 1)/large/$i"
    cmp -s "$dir/value" "$dir/body" || fail "large/$i has the wrong contents"
    expect_status 204 -X DELETE "$(url 1)/large/$i"
done

wait_for 30 "writes to succeed again" \
    curl --fail -T "$dir/value" "$(url 1)/large/0"
pass "507 after $stored values of 1 MB; deleting them freed the space"
