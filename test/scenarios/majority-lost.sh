#!/bin/sh
# Two machines of three are lost for good, and with them the majority of etcd.
# The operator starts etcd afresh on the last node, force-removes the dead nodes
# and adds new ones. The last node was a replica of every partition, so no
# acknowledged write is lost.
. test/lib/operations.sh

start_cluster
start_writer
wait_until_settled
expect_status 409 -X DELETE "$(url 3)/_etcd?force"

kill_nodes 1 2
wait_for 20 "n3 to stop serving" not curl --fail "$(url 3)/unique/1/1"
expect_status 503 "$(url 3)/unique/1/1"

recover_etcd 3
wait_for 30 "etcd to work again" is_etcd_healthy 3
remove 1 3 '?force'
remove 2 3 '?force'
wait_until_settled
expect_acknowledged_keys 3

join 4 3
join 5 3
expect_fault_tolerance

# A node that returns after all must not bring the old cluster back.
restart_node 1
restart_node 2
expect_exit n1 $EXIT_REMOVED
expect_exit n2 $EXIT_REMOVED

pass_if_nothing_is_lost 4
