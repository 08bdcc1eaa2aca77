#!/bin/sh
# A guided demonstration of a real cluster (make tour). Each step explains what
# happens, shows commands and log messages, and points into the source.
#
# PAUSE sets the number of seconds that the reader gets for each step.
. test/lib/scenario.sh
. test/lib/workload.sh

PAUSE=${PAUSE-19}

# explain TEXT...
explain() {
    echo
    echo "$*" | fold -s -w 79 | sed 's/ $//'
}

# next_step TITLE
# Empty the logs, so that show_log prints only the events of the new step.
next_step() {
    sleep "$PAUSE"
    truncate -s 0 "$dir"/n[0-9].log
    printf '\n\n== %s\n' "$1"
}

# run COMMAND...
# Print the command and its output. awk adds the final newline if it is missing.
run() {
    printf '\n$'
    for word in "$@"; do
        case $word in
        *[\ ?*]*) printf " '%s'" "$word" ;;
        *) printf ' %s' "$word" ;;
        esac
    done
    echo
    "$@" | tr -d '\r' | awk 'NF > 0'
}

# show_log NODE PATTERN
# Print the matching lines of the node's log, without dates and with each change
# of a view on a line of its own.
show_log() {
    printf '\nFrom the log of n%s:\n' "$1"
    grep -E "$2" "$dir/n$1.log" |
        sed 's/^[0-9-]*T\([0-9:.]*\)Z/  \1/; s/; /;\n                    /g'
}

# show_nodes OBSERVER
# Summarize the observer's /_cluster_status in one line per node.
show_nodes() {
    printf '\n  Node  Status  Stores  Leads\n'
    curl "$(url "$1")/_cluster_status" | tr '{' '\n' | awk -F '[":,]+' '
        /^"name":/ && /"leads":/ {
            for (i = 2; i < NF; i += 2)
                field[$i] = $(i + 1)
            printf "  %-5s %-7s %6d %6d\n", field["name"], field["status"],
                field["partitions"], field["leads"]
        }' | sort
}

# renew_lock ETAG
# Renew Alice's lock once a second, until a renewal fails.
renew_lock() {
    etag=$1
    while sleep 1; do
        etag=$(curl --fail -w '%header{etag}' -d alice -H 'TTL: 5' \
            -H "If-Match: $etag" "$(url 1)/lock") || return
    done
}

echo "== 1. Three nodes form a cluster"
explain "Each node starts an etcd sidecar. etcd stores the view, which lists" \
    "the nodes and the replicas of each of the 256 partitions. The first node" \
    "creates the view, and the others add themselves to it."
start_cluster
show_log 1 'adopted view.*;'
show_nodes 1
explain "To follow the tour in a browser, open http://$(url 1)/_ring"
explain "In the source: plan_first_view(), plan_join()"

next_step "2. Any node serves any key"
explain "We store a value through n1 and read it through n2."
run curl -i -X PUT -d hello "$(url 1)/greeting"
run curl "$(url 2)/greeting"
explain "In the source: write_execute(), read_evaluate()"

next_step "3. Each key has three replicas"
leader=$(curl "$(url 1)/_nodes/greeting" | sed 's/]*:8000.*//; s/.*[^0-9]//')
follower=$((leader % 3 + 1))
other_follower=$((follower % 3 + 1))
explain "The key's hash determines its partition. The first replica of that" \
    "partition, n$leader, is the leader, which orders the writes."
run curl "$(url 1)/_nodes/greeting"
explain "In the source: ring_partition(), plan_replica_set()"

next_step "4. The replicas have identical logs"
log_name=$(cd "$dir/n1" && grep -l greeting [0-9]*.log)
explain "The write was acknowledged only after all replicas had appended it" \
    "to the partition's log, $log_name. The record's version is the ETag from" \
    "step 2."
for node in 1 2 3; do
    run "$ESTORAJE" -dump "$dir/n$node/$log_name"
done
explain "In the source: leader_append(), follower_on_append()," \
    "leader_advance_commit()"

next_step "5. The leader is killed"
explain "We kill n$leader while a client is using the other two nodes. They" \
    "evict n$leader from every replica set and take over its partitions." \
    "Writes pause for about a second, until its leases have expired. A" \
    "write that is in flight may return 504, which means \"outcome unknown\"."
start_workload $follower $other_follower
run kill -9 "$(pid_of "n$leader")"
wait_for_exit "n$leader"
wait_until_evicted "$leader" $follower
wait_for_workload_progress
stop_workload 1
show_log $follower 'unreachable|adopted view'
explain "The client's results: $workload_summary."
run curl "$(url $follower)/_nodes/greeting"
show_nodes $follower
explain "In the source: peer_is_unreachable(), plan_evictions()"

next_step "6. The node returns and catches up"
explain "n$leader restarts as a learner. It fetches the records that it" \
    "missed, or the whole log if it has a record that the new leader lacks." \
    "Then it is promoted to a replica and leads its partitions again."
start_cluster_node "$leader"
wait_until_ready "$leader"
wait_until_rebalanced "$leader"
wait_until_rebalanced $follower
show_log $follower 'healthy again|adopted view'
show_log "$leader" 'resync|^ready'
run curl "$(url $follower)/_nodes/greeting"
show_nodes $follower
explain "In the source: follower_send_fetch(), leader_on_fetch()," \
    "plan_promotions()"

next_step "7. A fourth node joins"
explain "n4 is started with -join http://$(url 1), which is all that it needs" \
    "to know about the cluster. As a learner, n4 copies each partition that" \
    "is assigned to it. An old replica is removed only after n4 has caught up."
start_node 4 -join "http://$(url 1)"
wait_until_ready 4
wait_until_rebalanced 4
show_log 4 'n4 is|^ready'
show_nodes 4
explain "In the source: ring_assign(), follower_on_resync()," \
    "plan_surplus_removal()"

next_step "8. A lock's holder dies, and a waiter takes over"
explain "Alice creates a key that expires in five seconds, and keeps renewing" \
    "it. Bob cannot take this lock, and waits for it in vain (304)."
run curl -i -d alice -H 'TTL: 5' -H 'If-None-Match: *' "$(url 1)/lock"
spawn alice renew_lock "$(curl -I "$(url 1)/lock" | grep -o '"[0-9a-f]*"')"
run curl -d bob -H 'TTL: 5' -H 'If-None-Match: *' "$(url 2)/lock"
run curl -i -H 'If-None-Match: *' "$(url 2)/lock?wait=7"
explain "Now Alice dies. When her key is due, its leader appends a tombstone," \
    "which ends Bob's wait (404). His ETag is higher than any of hers, so it" \
    "can serve as a fencing token."
run kill -9 "$(pid_of alice)"
wait_for_exit alice
run curl -i -m 35 -H 'If-None-Match: *' "$(url 2)/lock?wait=30"
run curl -i -d bob -H 'TTL: 5' -H 'If-None-Match: *' "$(url 2)/lock"
explain "In the source: expiry_step(), client_start_watch(), watches_notify()"

next_step "9. The nodes shut down"
explain "On SIGTERM, a node transfers its leadership and finishes its" \
    "requests before it exits."
for node in 4 3 2 1; do
    stop_process n$node
done
explain "In the source: shutdown_step()"
explain "That is the end of the tour. Its nodes and their data are gone."
echo "Run \`make start\` to get a cluster of your own."
