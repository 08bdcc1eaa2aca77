# shellcheck shell=sh disable=SC2154 # scenario.sh sets $dir.
# Helpers for the scenarios that change the members of a cluster or of its etcd.
# This file also sources scenario.sh and workload.sh.
. test/lib/scenario.sh
. test/lib/workload.sh

EXIT_REMOVED=2

# ---- Observations.

# members OBSERVER
# Print the observer's /_cluster_status with one line for each member.
members() {
    curl "$(url "$1")/_cluster_status" | tr '{' '\n' | grep '"host":'
}

# etcd_nodes OBSERVER
# Print the numbers of the nodes that run etcd, on one line.
etcd_nodes() {
    members "$1" | grep '"etcd":true' |
        sed 's/.*"host":"[^"]*\([0-9]\)]*:8000".*/\1/' | sort | xargs
}

# etcd_runs_on OBSERVER PATTERN
# Succeed if the output of etcd_nodes matches the pattern, such as "[12] 3 4".
etcd_runs_on() {
    etcd_nodes "$1" | grep -qx "$2"
}

# reports NODE PATTERN
# Succeed if a line of the node's /_ready matches the pattern.
reports() {
    curl "$(url "$1")/_ready" | grep -q "$2"
}

# stores_nothing NODE OBSERVER
stores_nothing() {
    members "$2" | grep -F "\"$(url "$1")\"" | grep -q '"partitions":0,'
}

# Succeed if every running node is ready, reports no problem, and agrees that
# no partition is moving.
is_settled() {
    for settled_node in $(running_nodes); do
        [ "$(curl "$(url "$settled_node")/_ready")" = ready ] || return
        is_rebalanced "$settled_node" || return
    done
}

wait_until_settled() {
    wait_for 60 "the cluster to settle" is_settled
}

# ---- Operations.

# Create a cluster that consists of node 1.
start_first_node() {
    start_node 1 -initialCluster "n1=http://$(host 1):2380"
    wait_until_settled
}

# join NODE RUNNING_NODE [FLAG...]
join() {
    joining_node=$1
    join_url=http://$(url "$2")
    shift 2
    start_node "$joining_node" -join "$join_url" "$@"
}

# remove NODE RUNNING_NODE [QUERY]
# Ask the running node to decommission a node, which may be dead.
remove() {
    expect_status 202 -X DELETE "$(url "$2")/_nodes/delete/n$1${3-}"
}

# decommission NODE RUNNING_NODE
# Remove a live node, and wait for it to exit.
decommission() {
    remove "$1" "$2"
    expect_exit "n$1" $EXIT_REMOVED
}

# destroy_node NODE
# Kill a node and delete its data directory.
destroy_node() {
    kill_node "$1"
    rm -rf "$dir/n$1"
}

# recover_etcd NODE
# Send the request that starts etcd afresh. The node rejects the request until
# etcd has been down for some seconds.
recover_etcd() {
    wait_for 30 "n$1 to accept DELETE /_etcd?force" \
        curl --fail -X DELETE "$(url "$1")/_etcd?force"
}

# ---- Checks.

# Check that every etcd member works. Then kill one of the nodes that run etcd,
# and check that the other nodes evict it, accept writes and have every
# acknowledged key. An eviction is a change of the view, so it proves that etcd
# still has a majority. Finally restart the node.
expect_fault_tolerance() {
    wait_until_settled
    etcd_members=$(etcd_nodes "$(running_nodes | head -n 1)")
    [ "$(echo "$etcd_members" | wc -w)" -ge 3 ] ||
        fail "etcd runs only on the nodes $etcd_members"
    for member in $etcd_members; do
        wait_for 10 "the etcd on n$member to work" is_etcd_healthy "$member"
    done

    victim=${etcd_members%% *}
    survivor=${etcd_members##* }
    kill_node "$victim"
    wait_for 20 "n$victim to be evicted" stores_nothing "$victim" "$survivor"
    write_fixed_keys "$survivor"
    expect_acknowledged_keys "$survivor"

    restart_node "$victim"
    wait_until_settled
}

# pass_if_nothing_is_lost NODE
# End the scenario by reading every acknowledged key through the node.
pass_if_nothing_is_lost() {
    wait_until_settled
    wait_for_writer_progress
    stop_writer
    expect_acknowledged_keys "$1"
    pass "all $(acknowledged_key_count) acknowledged keys were read back"
}
