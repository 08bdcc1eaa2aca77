#!/bin/sh
# One node's etcd directory is deleted, and later another node's is corrupted.
# Such a member has forgotten its votes, so it must not return to the same etcd.
# The nodes start a new etcd instead, and clients see no errors.
. test/lib/operations.sh

# expect_new_etcd NODE OLD_DIRECTORY
# Restart the node. An operator may stop the next node as soon as this one is
# ready, so by then it must run etcd in another directory.
expect_new_etcd() {
    start_workload 3
    restart_node "$1"
    wait_until_ready "$1"
    has_new_directory "$1" "$2" >/dev/null 2>&1 ||
        fail "n$1 is ready, but has no new etcd directory"
    wait_until_settled
    stop_workload 0
    expect_fault_tolerance
}

# has_new_directory NODE OLD_DIRECTORY
has_new_directory() {
    [ ! -e "$2" ] && ls -d "$dir/n$1"/etcd-*
}

start_cluster
start_writer
wait_until_settled

kill_node 1
lost=$(echo "$dir"/n1/etcd-*)
rm -r "$lost"
expect_new_etcd 1 "$lost"

kill_node 2
corrupt=$(echo "$dir"/n2/etcd-*)
for file in "$corrupt"/member/wal/*.wal; do
    echo garbage >"$file"
done
: >"$dir/n2/etcd.log"
expect_new_etcd 2 "$corrupt"

# Later starts of etcd must not erase the reason for the first failure. etcd 3.4
# complains about its WAL, and etcd 3.5 just panics.
grep -qiE 'wal.*(error|fail|EOF|cannot)|(fail|cannot).*wal|^panic' \
    "$dir/n2/etcd.log" ||
    fail "etcd.log has lost the first error"

pass_if_nothing_is_lost 2
