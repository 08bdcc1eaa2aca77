#!/bin/sh
# The disk of a cluster of one node is saved, and the cluster grows to three.
# Then the first node is put back to that snapshot, in which it knows no other
# node and is the only etcd member. It must rejoin instead of serving alone.
. test/lib/operations.sh

start_first_node
expect_status 201 -d old "$(url 1)/key"
kill_node 1
cp -r "$dir/n1" "$dir/snapshot"
restart_node 1
join 2 1
join 3 1
wait_until_settled
expect_status 204 -d new "$(url 2)/key"
start_writer

destroy_node 1
mv "$dir/snapshot" "$dir/n1"
restart_node 1
wait_until_ready 1
expect_status 200 "$(url 1)/key"
[ "$(cat "$dir/body")" = new ] || fail "n1 returned the old value"
expect_status 201 -d later "$(url 1)/after-the-restore"
expect_status 200 "$(url 3)/after-the-restore"

expect_fault_tolerance
pass_if_nothing_is_lost 1
