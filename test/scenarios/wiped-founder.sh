#!/bin/sh
# The only founder of a grown cluster loses its disk and restarts with its old
# flags. The operator decommissions it, so the other nodes stop connecting to
# it. Even then it must not create a new cluster and return 404 for every key.
. test/lib/operations.sh

OBSERVATION_SECONDS=10

start_first_node
join 2 1
join 3 1
wait_until_settled
write_fixed_keys 1

destroy_node 1
restart_node 1
wait_for 20 "n1 to say why it waits" reports 1 'with -join'
remove 1 2
wait_for 30 "n1 to be removed" etcd_runs_on 2 '[23]'
sleep $OBSERVATION_SECONDS
expect_status 503 "$(url 1)/fixed/1"
expect_fixed_keys 2
pass "the wiped founder did not create a second cluster"
