#!/bin/sh
# Two nodes of three are killed. The remaining node rejects everything except
# ?stale reads, and it serves requests again as soon as one other node returns.
. test/lib/scenario.sh

start_cluster
write_fixed_keys 1
key_url=$(url 1)/fixed/1

kill_nodes 2 3
wait_for 5 "n1 to stop serving reads" not curl --fail "$key_url"
expect_status 503 "$key_url"
expect_status 503 -X PUT -d changed "$key_url"
expect_fixed_keys 1 '?stale'

# The rejected write must not have been applied.
start_cluster_node 2
wait_until_ready 2
expect_fixed_keys 1
expect_status 204 -X PUT -d changed "$key_url"

pass "only ?stale reads worked until a second node returned"
