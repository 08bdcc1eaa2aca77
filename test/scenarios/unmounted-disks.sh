#!/bin/sh
# All three machines reboot, and two of them start their nodes before their
# disks are mounted. Those nodes must neither create a new cluster nor displace
# the real members. They wait, and they say why. Once the disks are mounted, the
# cluster has all its data.
. test/lib/operations.sh

# The nodes must wait for longer than any of their timeouts.
OBSERVATION_SECONDS=12

# expect_no_service NODE...
expect_no_service() {
    sleep $OBSERVATION_SECONDS
    for node in "$@"; do
        expect_status 503 "$(url "$node")/_ready"
        expect_status 503 "$(url "$node")/unique/1/1"
    done
}

start_cluster
start_writer
wait_until_settled
kill_nodes 1 2 3
for node in 1 2; do
    mv "$dir/n$node" "$dir/disk$node"
    restart_node $node
done

# At first the node that has the data is still down.
expect_no_service 1 2
restart_node 3
expect_no_service 1 2 3

for node in 1 2; do
    destroy_node $node
    mv "$dir/disk$node" "$dir/n$node"
    restart_node $node
done
expect_fault_tolerance
pass_if_nothing_is_lost 1
