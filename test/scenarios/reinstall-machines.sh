#!/bin/sh
# Each machine in turn is reinstalled, and joins at its old address under a new
# name. etcd must stay on the ports that the firewall was opened for.
. test/lib/operations.sh

start_cluster
start_writer
for node in 1 2 3; do
    other=$((node % 3 + 1))
    wait_until_settled
    destroy_node $node
    join $node $other -name "new$node"
    wait_for 30 "new$node to join" has_logged $other "new$node is Joining"
    remove $node $other
    wait_until_settled
    urls=$(curl "$(url $other)/_etcd")
    if [ "$(echo "$urls" | tr , '\n' | grep -c ':2379$')" != 3 ]; then
        fail "etcd runs at $urls"
    fi
done
expect_fault_tolerance
pass_if_nothing_is_lost 1
