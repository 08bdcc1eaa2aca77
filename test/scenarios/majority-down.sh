#!/bin/sh
# Two nodes of three are killed. The remaining node rejects everything except
# ?stale reads, and it serves requests again as soon as one other node returns.
. test/lib/scenario.sh

start_cluster
write_fixed_keys 1
key_url=$(url 1)/fixed/1

# Send both signals first, so that the cluster has no time to reconfigure.
kill -KILL "$(pid_of n2)" "$(pid_of n3)"
wait_for_exit n2
wait_for_exit n3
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
