#!/bin/sh
# All nodes restart with an external etcd that was restored from a snapshot. The
# view in the snapshot lacks half of the nodes. The nodes must not follow that
# view. They report the problem, and one request replaces the old view.
. test/lib/operations.sh

NODES='1 2 3 4 5 6'

start_etcd
start_nodes_with_external_etcd 1 2 3
start_writer
etcdctl snapshot save "$dir/snapshot"
start_nodes_with_external_etcd 4 5 6
wait_until_settled
wait_for_writer_progress

# shellcheck disable=SC2086 # Each node is a separate argument.
kill_nodes $NODES
kill_process etcd
rm -rf "$dir/etcd"
etcdctl snapshot restore "$dir/snapshot" --data-dir "$dir/etcd"
start_etcd
for node in $NODES; do
    restart_node "$node"
done

for node in $NODES; do
    wait_for 20 "n$node to report the old view" reports "$node" 'older view'
    expect_status 503 "$(url "$node")/unique/1/1"
done

recover_etcd 1
pass_if_nothing_is_lost 6
