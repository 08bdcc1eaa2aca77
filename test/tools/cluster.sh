#!/bin/sh
# Manage a three-node cluster on this machine (make start, make stop, ...).
#
#     Node    Clients   Peers   etcd clients   etcd peers
#     node1   8000      9000    2479           2480
#     node2   8001      9001    2481           2482
#     node3   8002      9002    2483           2484
#
# The etcd sidecars avoid etcd's default ports, which the system's own etcd may
# be using. Node N keeps its data in data/nodeN, its log in data/nodeN.log and
# its process ID in data/nodeN.pid.
#
# shellcheck disable=SC2086 # Lists of node numbers are split into words.
set -u
cd "$(dirname "$0")/../.." || exit 1

DATA=$(pwd -P)/data
NODES="1 2 3"
POLL_SECONDS=0.2
START_TIMEOUT_SECONDS=60
STOP_TIMEOUT_SECONDS=20

usage() {
    cat >&2 <<'END'
Usage: cluster.sh COMMAND

  start    Start the nodes that are not running and wait until all are ready.
  run      Start the nodes and follow their logs. Ctrl-C stops them.
  stop     Stop the nodes.
  restart  Stop the nodes and start them again.
  status   Print the status of the cluster.
  clear    Stop the nodes and delete their data.
END
    exit 2
}

# Ignore the user's .curlrc and proxy settings.
curl() {
    command curl -q --silent --noproxy '*' --max-time 10 "$@"
}

now() {
    date +%s
}

# ---- One node. The argument of each function is the node's number.

client_port() { echo $((8000 + $1 - 1)); }
peer_port() { echo $((9000 + $1 - 1)); }
etcd_client_port() { echo $((2479 + 2 * ($1 - 1))); }
etcd_peer_url() { echo "http://127.0.0.1:$(($(etcd_client_port "$1") + 1))"; }
node_url() { echo "http://127.0.0.1:$(client_port "$1")"; }
node_pid() { cat "data/node$1.pid" 2>/dev/null; }

# The process ID in the file may have been reused by another program, so we
# also look for the node's data directory in the command line. Linux has that
# in /proc, and other systems have ps. In a chroot, neither may work.
is_running() {
    pid=$(node_pid "$1")
    [ -n "$pid" ] || return
    if [ -d /proc/self ]; then
        tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF "$DATA/node$1 "
    elif ps -p $$ >/dev/null 2>&1; then
        ps -ww -p "$pid" -o args= | grep -qF "$DATA/node$1 "
    else
        kill -0 "$pid" 2>/dev/null
    fi
}

# Something else may be listening on the node's port, so a successful response
# is not enough.
is_ready() {
    curl --fail -o /dev/null "$(node_url "$1")/_ready" && is_running "$1"
}

# The brackets keep the pattern from matching grep's own command line.
is_sidecar_running() {
    port=$(etcd_client_port "$1")
    if [ -d /proc/self ]; then
        cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' ' ' |
            grep -q "client-urls http[:]//127.0.0.1:$port "
    else
        curl -o /dev/null "http://127.0.0.1:$port/version"
    fi
}

# To keep the terminal's signals away, the node gets a session of its own. macOS
# has no setsid, so there it gets a process group of its own.
start_node() (
    detach=$(command -v setsid) || set -m
    founders="node1=$(etcd_peer_url 1),node2=$(etcd_peer_url 2)"
    founders="$founders,node3=$(etcd_peer_url 3)"
    $detach ./estoraje -name "node$1" \
        -port "$(client_port "$1")" -peerPort "$(peer_port "$1")" \
        -dataPath "$DATA/node$1" -initialCluster "$founders" \
        </dev/null >>"data/node$1.log" 2>&1 &
    echo $! >"data/node$1.pid"
)

# wait_until_ready NODE DEADLINE
# Fail if the node exits or the deadline passes.
wait_until_ready() {
    while :; do
        # Sleep first, because a process that was just forked does not have
        # the node's command line yet.
        sleep $POLL_SECONDS
        if is_ready "$1"; then
            return 0
        fi
        if ! is_running "$1" || [ "$(now)" -ge "$2" ]; then
            return 1
        fi
    done
}

# wait_until_stopped NODE DEADLINE
# The sidecar exits slightly later than its node and holds its ports until then.
wait_until_stopped() {
    while is_running "$1" || is_sidecar_running "$1"; do
        [ "$(now)" -lt "$2" ] || return
        sleep $POLL_SECONDS
    done
}

# ---- The cluster.

# stop_nodes NODE...
stop_nodes() {
    for node in "$@"; do
        if is_running "$node"; then
            kill "$(node_pid "$node")"
        fi
    done
    deadline=$(($(now) + STOP_TIMEOUT_SECONDS))
    for node in "$@"; do
        wait_until_stopped "$node" $deadline
        if is_running "$node"; then
            echo "node$node did not exit within $STOP_TIMEOUT_SECONDS" \
                "seconds; sending SIGKILL." >&2
            kill -KILL "$(node_pid "$node")"
        fi
        rm -f "data/node$node.pid"
    done
}

# If any node fails to become ready, stop the nodes that we started and exit.
start_missing_nodes() {
    mkdir -p data || exit 1
    started=
    for node in $NODES; do
        if ! is_running "$node"; then
            start_node "$node"
            started="$started $node"
        fi
    done
    deadline=$(($(now) + START_TIMEOUT_SECONDS))
    for node in $NODES; do
        if ! wait_until_ready "$node" $deadline; then
            echo "node$node did not become ready." \
                "The last lines of data/node$node.log are:" >&2
            tail -n 5 "data/node$node.log" >&2
            stop_nodes $started
            exit 1
        fi
    done
}

cluster_start() {
    start_missing_nodes
    cat <<'END'
Three nodes are ready on localhost, ports 8000, 8001 and 8002.
  Store a value:  curl -d hello localhost:8000/greeting
  Read it back:   curl localhost:8001/greeting
  Read the logs:  tail data/node*.log
  Stop the nodes: make stop
END
}

cluster_stop() {
    stop_nodes $NODES
    echo "All nodes are stopped."
}

interrupt_run() {
    trap '' INT TERM HUP
    if [ -n "$tail_pid" ]; then
        kill "$tail_pid" 2>/dev/null
    fi
    cluster_stop
    exit 0
}

cluster_run() {
    tail_pid=
    trap interrupt_run INT TERM HUP
    cluster_start
    tail -n 2 -f data/node1.log data/node2.log data/node3.log &
    tail_pid=$!
    wait
}

# print_status JSON
# Print one line per node, sorted by name, and omit the long list of each
# partition's replicas.
print_status() {
    echo "${1%%\[*}["
    printf '%s\n' "${1#*\[}" | grep -o '{[^}]*}' | sort |
        sed -e 's/^/  /' -e '$!s/$/,/'
    echo "]}"
}

# Print /_cluster_status from the first node that responds.
cluster_status() {
    for node in $NODES; do
        if json=$(curl --fail "$(node_url "$node")/_cluster_status"); then
            print_status "$json"
            return
        fi
    done
    echo "No node is responding. Run \`make start\` to start the cluster." >&2
    exit 1
}

cluster_clear() {
    cluster_stop
    rm -rf data/node[123] data/node[123].log
    rmdir data 2>/dev/null
    if [ -e data ]; then
        echo "The data directory was kept because it contains other files."
    fi
}

case ${1-} in
start | run | stop | status | clear) "cluster_$1" ;;
restart) cluster_stop && cluster_start ;;
*) usage ;;
esac
