#!/bin/sh
# An external etcd first runs out of space and then asks for a password. Each
# time, the operator gets to see etcd's own message.
. test/lib/operations.sh

QUOTA_BYTES=4000000

# expect_report NODE MESSAGE
expect_report() {
    wait_for 20 "/_ready of n$1 to say '$2'" reports "$1" "$2"
    wait_for 20 "n$1 to log '$2'" has_logged "$1" "$2"
}

is_etcd_full() {
    filler=$(head -c 60000 /dev/urandom | base64 -w 0)
    curl -d "{\"key\":\"AA==\",\"value\":\"$filler\"}" \
        "$ETCD_URL/v3/kv/put?[1-20]" | grep -q 'space exceeded'
}

start_etcd --quota-backend-bytes $QUOTA_BYTES
start_nodes_with_external_etcd 1 2 3
start_writer

# A full etcd still answers reads, so only a change of the view fails.
wait_for 30 "etcd to run out of space" is_etcd_full
kill_node 3
expect_report 1 'database space exceeded'

# The operator restarts etcd with its default quota, which is larger.
kill_process etcd
start_etcd
etcdctl alarm disarm
restart_node 3
wait_until_settled

etcdctl user add root:secret
etcdctl auth enable
expect_report 1 'user name is empty'
etcdctl --user root:secret auth disable

pass_if_nothing_is_lost 3
