#!/bin/sh
# A large disk fills up with records that are hardly larger than their
# tombstones. Deleting the oldest keys must work, and must make space for new
# ones. The disk is large enough that a fixed margin could not hold the
# tombstones.
. test/lib/scenario.sh

DISK_MB=800
TOO_MANY_KEYS=900000
DELETED_KEYS=120000
PREFIX=$(printf '%01000d' 0)

# The disk is a tmpfs in a mount namespace that only the node can see. This
# script mounts it on the directory $0 and runs the command in "$@".
MOUNT_AND_RUN="mount -t tmpfs -o size=${DISK_MB}m none \"\$0\" && exec \"\$@\""

# Send a request for the keys 1 to $2, and stop at the first that fails.
request_keys() {
    curl --fail --fail-early -X "$1" \
        --write-out '%{http_code}\n' "$(url 1)/${PREFIX}[1-$2]" >"$dir/statuses"
}

mkdir "$dir/n1"
if ! error=$(unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n1" true 2>&1); then
    skip "this user cannot mount a tmpfs in a new namespace ($error)"
fi
spawn n1 on_machine 1 unshare -rm sh -c "$MOUNT_AND_RUN" "$dir/n1" \
    "$ESTORAJE" -host "$(bare_host 1)" -dataPath "$dir/n1"
wait_until_ready 1

request_keys PUT $TOO_MANY_KEYS && fail "the disk did not fill up"
[ "$(tail -n 1 "$dir/statuses")" = 507 ] ||
    fail "a write got $(tail -n 1 "$dir/statuses") instead of 507"
stored=$(grep -c 201 "$dir/statuses")

request_keys DELETE $DELETED_KEYS ||
    fail "delete $(wc -l <"$dir/statuses") got $(tail -n 1 "$dir/statuses")"
wait_for 30 "writes to succeed again" curl --fail -d value "$(url 1)/new"
expect_status 200 "$(url 1)/$PREFIX$stored"

pass "507 after $stored keys; deleting $DELETED_KEYS of them freed the space"
