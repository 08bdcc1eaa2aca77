#!/bin/sh
# A machine is lost and replaced by one with the same name and an empty disk.
# The node recovers its data automatically, but its etcd member has to be
# replaced by hand. This script follows the procedure in the README.
. test/lib/scenario.sh

ETCD_CLIENT_URL=http://$(host 3):2379
ETCD_PEER_URL=http://$(host 3):2380

# A sidecar that cannot rejoin is reported by /_ready within this time.
OBSERVATION_SECONDS=10

etcd_member() {
    ETCDCTL_API=3 etcdctl --endpoints "$(host 1):2379" member "$@"
}

# `member add` prints the environment variables that the new member needs.
add_etcd_member() {
    etcd_member add n3 --peer-urls "$ETCD_PEER_URL" >"$dir/member-add"
}

run_new_etcd_member() {
    eval "$(sed -n 's/^ETCD_/export &/p' "$dir/member-add")"
    exec etcd --data-dir "$dir/n3/etcd" --listen-peer-urls "$ETCD_PEER_URL" \
        --listen-client-urls "$ETCD_CLIENT_URL" \
        --advertise-client-urls "$ETCD_CLIENT_URL"
}

start_n3() {
    start_cluster_node 3
    wait_until_ready 3
    wait_until_rebalanced 1
}

start_cluster
write_fixed_keys 1

# 1. Replace the machine. The node works, but reports that its sidecar does not.
kill_node 3
rm -rf "$dir/n3"
start_n3
wait_for 20 "/_ready to report the missing sidecar" is_degraded 3

# 2. Remove the old etcd member and add a new one. etcd rejects the addition
# until the other members have been connected for five seconds.
member_id=$(etcd_member list | sed -n 's/, .*n3.*//p')
etcd_member remove "$member_id" >"$dir/body" 2>&1 ||
    fail "could not remove the etcd member: $(cat "$dir/body")"
wait_for 20 "etcd to accept the new member" add_etcd_member

# 3. Stop the node and run etcd by hand once, to initialize its data directory.
stop_process n3
rm -rf "$dir/n3/etcd"
spawn etcd run_new_etcd_member
wait_for 20 "the new etcd member to start" is_etcd_healthy 3
stop_process etcd

# 4. Start the node. Its sidecar now rejoins the etcd cluster.
start_n3
sleep $OBSERVATION_SECONDS
if is_degraded 3; then
    fail "n3 is still degraded: $(curl "$(url 3)/_ready")"
fi

# Evicting n1 needs an etcd majority, so it proves that the new member works.
kill_node 1
wait_until_evicted 1 3
expect_fixed_keys 3

pass "the cluster survived another failure after the replacement"
