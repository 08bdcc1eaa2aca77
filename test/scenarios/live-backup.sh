#!/bin/sh
# The data directory of a standalone node is archived with tar while a client
# writes to it. The archive is unpacked and salvaged, and a node that is started
# on it has everything that was stored before the backup began.
. test/lib/scenario.sh
. test/lib/workload.sh

# GNU tar exits with this status if a file changed while it was being read.
TAR_FILES_CHANGED=1

start_node 1
wait_until_ready 1
write_fixed_keys 1

start_workload 1
tar -C "$dir/n1" -cf "$dir/backup.tar" --exclude=etcd . \
    2>"$dir/tar-errors"
[ $? -le $TAR_FILES_CHANGED ] || fail "tar failed: $(cat "$dir/tar-errors")"
stop_workload 0

mkdir "$dir/n2"
tar -C "$dir/n2" -xf "$dir/backup.tar" || fail "could not unpack the backup"
"$ESTORAJE" -dataPath "$dir/n2" -salvage >"$dir/report" 2>&1 ||
    fail "-salvage failed: $(cat "$dir/report")"
start_node 2
wait_until_ready 2
expect_fixed_keys 2

pass "the restored node has every key that was written before the backup"
