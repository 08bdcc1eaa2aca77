#!/bin/sh
# Kill, restart and add a node of a real cluster, and explain the log lines that
# appear (make tour). The cluster has its own ports and a temporary directory.
# On a terminal, each step waits for the Enter key.
set -u
cd "$(dirname "$0")/.." || exit 1
ETCD=http://127.0.0.1:2579
dir=$(mktemp -d) || exit 1
trap 'kill -9 $(cat "$dir"/*.pid) 2>/dev/null; wait; rm -r "$dir"' EXIT
trap 'exit 1' INT TERM HUP PIPE

# Ignore the user's .curlrc and proxy settings.
curl() { command curl -q --silent --noproxy '*' --max-time 10 "$@"; }

eventually() {
    deadline=$(($(date +%s) + 30))
    until "$@" >/dev/null; do
        if [ "$(date +%s)" -ge $deadline ]; then
            tail -n 5 "$dir"/*.log
            echo "The tour has waited in vain for: $*" && exit 1
        fi
        sleep 0.1
    done
}

status_has() { curl localhost:8101/_cluster_status | grep "$1"; }

start_node() {
    ./estoraje -name "node$1" -port "810$1" -peerPort "910$1" -etcd $ETCD \
        -dataPath "$dir/node$1" 2>>"$dir/node$1.log" &
    echo $! >"$dir/node$1.pid"
    eventually status_has "\"name\":\"node$1\""
}

# Print a command and its output.
run() { printf '\n$ %s\n' "$*" && "$@" | awk NF; }

# Print the lines that node1 has logged since the previous call. Partitions move
# in batches, so most changes recur, and we print only the first of each kind.
show_log() {
    printf '\nnode1 has logged (without repetitions):\n'
    awk '{ kind = $0; gsub(/^[^ ]* (view [0-9]*)?|[(].*/, "", kind) }
        !seen[kind]++ { sub(/^[^ ]*T/, "  "); print }' "$dir/node1.log"
    : >"$dir/node1.log"
}

explain() { echo && echo "$*" | fold -s -w 80; }

step() {
    if [ -t 0 ]; then
        printf '\nPress Enter to go on. ' && read -r _
    fi
    printf '\n== %s\n' "$1"
}

echo "== 1. Three nodes form a cluster"
env -i PATH="$PATH" ETCD_UNSUPPORTED_ARCH=arm64 etcd --data-dir "$dir/etcd" \
    --listen-client-urls $ETCD --advertise-client-urls $ETCD \
    --listen-peer-urls http://127.0.0.1:2580 2>"$dir/etcd.log" &
echo $! >"$dir/etcd.pid"
eventually curl --fail $ETCD/health
for node in 1 2 3; do
    start_node $node
done
eventually status_has '"moving":0'
show_log
explain "node1 found no view in etcd, so it founded the cluster as the only" \
    "replica of every chain. The others added themselves, caught up and were" \
    "promoted. Each change is a compare-and-swap in etcd, and gives the view" \
    "a new number. See plan_start() and plan_view()."
curl -T test/ring.html -H 'Content-Type: text/html' localhost:8101/ring
explain "To watch the next steps, open http://localhost:8101/ring"

step "2. A write flows down its chain"
run curl -d hello localhost:8103/greeting
run curl localhost:8101/_nodes/greeting
run curl localhost:8102/greeting
explain "node3 acknowledged the write once all three replicas had it on their" \
    "disks. It entered at the first address, which is the head. Nothing was" \
    "logged, because requests do not change the view. See head_append()," \
    "advance_commit() and may_serve()."

step "3. node3 is killed"
run kill -9 "$(cat "$dir/node3.pid")"
eventually grep "node3 is down" "$dir/node1.log"
eventually grep "node3 is evicted" "$dir/node1.log"
run curl -d goodbye localhost:8101/greeting
run curl localhost:8101/_nodes/greeting
show_log
explain "A write waits for every replica, so writes paused. After a second of" \
    "silence, one of the others evicted node3 from all chains. They could not" \
    "know that it was dead rather than cut off and still serving reads, so" \
    "they also let its leases expire. See plan_eviction() and may_enter()."

step "4. node3 returns"
start_node 3
eventually status_has '"moving":0'
run curl localhost:8103/greeting
show_log
explain "node3 had missed a write, so it began as a learner, which fetches the" \
    "log from the tail and serves no read from its own. Once it had caught up," \
    "each tail promoted it. Finally the chains returned to the ring's order." \
    "See plan_enlisting(), answer_fetch() and plan_promotion()."

step "5. A fourth node joins"
start_node 4
eventually status_has '"moving":0'
run curl localhost:8104/greeting
show_log
explain "The ring assigns three quarters of the partitions to node4, which" \
    "caught up in the same way as node3. Only after its promotion did an old" \
    "replica retire, so no chain had fewer than three replicas. See" \
    "ring_place() and plan_retirement()."

step "That is the end. Run \`make start\` to get a cluster of your own."
