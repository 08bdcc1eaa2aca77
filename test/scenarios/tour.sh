#!/bin/sh
# A guided demonstration of a real cluster (make tour). Each step shows commands
# with their output, what the nodes logged, and where to look in the source.
#
# PAUSE sets the number of seconds that the reader gets for each step.
. test/lib/scenario.sh
. test/lib/workload.sh

PAUSE=${PAUSE-18}

# step TITLE
step() {
    sleep "$PAUSE"
    printf '\n== %s\n\n' "$1"
}

# source_hint TEXT
source_hint() {
    printf '\nIn the source: %s\n' "$*" | fold -s -w 80
}

# run COMMAND...
# Print the command and its output.
run() {
    echo "\$ $*"
    "$@" | tr -d '\r' | awk '{ print }'
}

# show_nodes OBSERVER
# Summarize the observer's /_cluster_status in one line per node.
show_nodes() {
    echo
    curl "$(url "$1")/_cluster_status" | tr '{' '\n' | awk -F '[":,]+' '
        /^"name":/ && /"leads":/ {
            for (i = 2; i < NF; i += 2)
                field[$i] = $(i + 1)
            printf "    %s is %s, stores %d partitions and leads %d.\n",
                field["name"], field["status"], field["partitions"],
                field["leads"]
        }' | sort
}

echo "== Three nodes start and form a cluster"
start_cluster
show_nodes 1
echo
echo "To follow the tour in a browser, open http://$(url 1)/_ring"

step "Any node serves any key"
run curl -i -X PUT -d hello "$(url 1)/greeting"
run curl "$(url 2)/greeting"

step "The key's partition has three replicas; the first is the leader"
run curl "$(url 1)/_nodes/greeting"
leader=$(curl "$(url 1)/_nodes/greeting" | sed 's/:.*//; s/.*\.//')
follower=$((leader % 3 + 1))
other_follower=$((follower % 3 + 1))

step "Each replica has the same record in the partition's log"
log_name=$(cd "$dir/n1" && grep -l greeting [0-9]*.log)
for node in 1 2 3; do
    run "$ESTORAJE" -dump "$dir/n$node/$log_name"
done

step "The leader, n$leader, is killed while a client uses the other nodes"
start_workload $follower $other_follower
echo "\$ kill -9 $(pid_of "n$leader")"
kill_node "$leader"
wait_until_evicted "$leader" $follower
wait_for_workload_progress
stop_workload 1
echo "The client sent $workload_summary."
run curl "$(url $follower)/_nodes/greeting"
show_nodes $follower

step "n$leader restarts and catches up"
start_cluster_node "$leader"
wait_until_ready "$leader"
wait_until_rebalanced "$leader"
run curl "$(url $follower)/_nodes/greeting"
show_nodes $follower

step "A fourth node joins and takes over some partitions"
start_cluster_node 4 -add
wait_until_ready 4
wait_until_rebalanced 4
show_nodes 4

step "The nodes shut down"
for node in 4 3 2 1; do
    stop_process n$node
done
echo "The tour's data is deleted. Run \`make start\` for a cluster of your own."
