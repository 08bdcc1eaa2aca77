#!/bin/sh
# A standalone node that has data founds a cluster together with two empty
# nodes. The cluster must begin with that data. The founders race each other, so
# we try several times.
. test/lib/operations.sh

for founder_with_data in 1 2 3; do
    start_node $founder_with_data
    wait_until_ready $founder_with_data
    write_fixed_keys $founder_with_data
    stop_process n$founder_with_data

    start_cluster
    for node in 1 2 3; do
        expect_fixed_keys $node
    done
    for node in 1 2 3; do
        destroy_node $node
    done
done
pass "the cluster had the standalone node's keys in all three rounds"
