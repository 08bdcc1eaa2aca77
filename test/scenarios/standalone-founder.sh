#!/bin/sh
# A standalone node that has data founds a cluster together with two empty
# nodes. The cluster must begin with that data. The node must be listed first.
. test/lib/operations.sh

for node in 1 2; do
    start_node $node
    wait_until_ready $node
    write_fixed_keys $node
    stop_process n$node
done
start_cluster_node 2
expect_exit n2 1
has_logged 2 'list this node first' || fail "n2 did not say what to do"
rm -r "$dir/n2"

start_cluster
for node in 1 2 3; do
    expect_fixed_keys $node
done
pass "the cluster had the standalone node's keys"
