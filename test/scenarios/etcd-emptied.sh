#!/bin/sh
# An external etcd loses its data. The nodes report the problem and keep
# serving from their own view. One request stores that view in etcd again.
. test/lib/operations.sh

start_etcd
start_nodes_with_external_etcd 1 2 3
start_writer

start_workload 1 2 3
kill_process etcd
rm -rf "$dir/etcd"
start_etcd
wait_for 20 "/_ready to report the empty etcd" reports 1 '^degraded: etcd.*view'
recover_etcd 1
wait_until_settled
stop_workload 0

# An eviction shows that the nodes can change the view again.
kill_node 1
wait_for 20 "n1 to be evicted" stores_nothing 1 2
restart_node 1

pass_if_nothing_is_lost 3
