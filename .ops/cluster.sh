#!/bin/sh
# Run one etcd and three nodes on this machine (make start, stop and status).
#
#     Process   Clients   Peers
#     etcd      2479      2480    (The system's own etcd may have 2379.)
#     node1     8000      9000
#     node2     8001      9001
#     node3     8002      9002
#
# Each process keeps its data in data/NAME, its log in data/NAME.log and its
# process ID in data/NAME.pid. The argument of most functions is such a NAME.
set -u
cd "$(dirname "$0")/.." || exit 1
DATA=$(pwd -P)/data
NODES="node1 node2 node3"

# Ignore the user's .curlrc and proxy settings.
curl() { command curl -q --silent --noproxy '*' --max-time 10 "$@"; }

port() { [ "$1" = etcd ] && echo 2479 || echo $((7999 + ${1#node})); }
peer_port() { [ "$1" = etcd ] && echo 2480 || echo $((8999 + ${1#node})); }
url() { echo "http://127.0.0.1:$(port "$1")"; }
pid() { cat "data/$1.pid" 2>/dev/null; }

# wait_until SECONDS COMMAND...
wait_until() {
    deadline=$(($(date +%s) + $1))
    shift
    until "$@"; do
        [ "$(date +%s)" -lt $deadline ] || return 1
        sleep 0.1
    done
}

# port_is_free PORT
# curl exits with 7 if the connection is refused.
port_is_free() {
    curl --max-time 1 -o /dev/null "http://127.0.0.1:$1"
    [ $? = 7 ]
}

# A process ID may have passed to another program, so we also look for the data
# directory in the command line. Linux has that in /proc, and other systems have
# ps. In a chroot neither may work, and we look at the peer port instead.
is_running() {
    [ -s "data/$1.pid" ] || return 1
    if [ -d /proc/self ]; then
        grep -qsF "$DATA/$1" "/proc/$(pid "$1")/cmdline"
    elif ps -p $$ >/dev/null 2>&1; then
        ps -ww -p "$(pid "$1")" -o args= | grep -qF "$DATA/$1"
    else
        kill -0 "$(pid "$1")" 2>/dev/null && ! port_is_free "$(peer_port "$1")"
    fi
}

has_stopped() { ! is_running "$1"; }

# stop NAME...
stop() {
    for name in "$@"; do
        has_stopped "$name" || kill "$(pid "$name")"
    done
    for name in "$@"; do
        wait_until 20 has_stopped "$name" || kill -9 "$(pid "$name")"
        rm -f "data/$name.pid"
    done
}

# give_up MESSAGE
# Stop the processes that this run of the script has started, and exit.
give_up() {
    echo "$1" >&2
    # shellcheck disable=SC2086 # Each name is a separate argument.
    stop $started
    exit 1
}

# launch NAME COMMAND...
# Start a process unless it is running. It gets a session of its own, which
# keeps the terminal's Ctrl-C away. macOS has no setsid, and uses job control.
launch() {
    name=$1
    shift
    has_stopped "$name" || return 0
    wait_until 2 port_is_free "$(port "$name")" ||
        give_up "Cannot start $name: another program has port $(port "$name")."
    setsid=$(command -v setsid) || set -m
    $setsid "$@" </dev/null >>"data/$name.log" 2>&1 &
    echo $! >"data/$name.pid"
    set +m
    started="$started $name"
}

is_ready() {
    path=_ready
    [ "$1" != etcd ] || path=health
    curl --fail -o /dev/null "$(url "$1")/$path"
}

is_ready_or_gone() { is_ready "$1" || ! kill -0 "$(pid "$1")" 2>/dev/null; }

wait_until_ready() {
    wait_until 60 is_ready_or_gone "$1" && is_ready "$1" && return
    give_up "$1 did not become ready. The last lines of data/$1.log are:
$(tail -n 5 "data/$1.log")"
}

# etcd would obey the user's ETCD_* and proxy variables, so it gets none of
# them. Before version 3.5, it needs to be told that it may run on ARM.
start() {
    started=
    mkdir -p data || exit 1
    launch etcd env -i PATH="$PATH" ETCD_UNSUPPORTED_ARCH=arm64 etcd \
        --data-dir "$DATA/etcd" --auto-compaction-retention 1 \
        --listen-client-urls "$(url etcd)" \
        --advertise-client-urls "$(url etcd)" \
        --listen-peer-urls "http://127.0.0.1:$(peer_port etcd)"
    wait_until_ready etcd
    for node in $NODES; do
        launch "$node" ./estoraje -name "$node" -etcd "$(url etcd)" \
            -port "$(port "$node")" -peerPort "$(peer_port "$node")" \
            -dataPath "$DATA/$node"
    done
    for node in $NODES; do
        wait_until_ready "$node"
    done
    curl --fail --retry 3 -T .ops/ring.html -H 'Content-Type: text/html' \
        "$(url node1)/ring" || echo "Cannot store the ring page." >&2
    cat <<'END'
Three nodes are ready on localhost, ports 8000, 8001 and 8002.
  Store a value:   curl -d hello localhost:8000/greeting
  Read it back:    curl localhost:8001/greeting
  Watch the nodes: http://localhost:8000/ring, or tail -f data/node*.log
  Stop them:       make stop
END
}

# Print the status that the first responding node reports, without the chains.
status() {
    for node in $NODES; do
        is_running "$node" || continue
        json=$(curl --fail "$(url "$node")/_cluster_status") || continue
        echo "$json" | tr -d '\n' | sed 's/, *"chains".*/}/' |
            awk '{ gsub(/[{]"name"/, "\n  &"); print }'
        return
    done
    echo "No node responds. Run \`make start\` to start the cluster." >&2
    exit 1
}

case ${1-} in
start | status) "$1" ;;
stop)
    # The nodes need etcd while they stop, so etcd goes last.
    # shellcheck disable=SC2086 # Each name is a separate argument.
    stop $NODES
    stop etcd
    echo "The cluster has stopped. Its data remains in data/."
    ;;
*)
    echo "Usage: $0 start|stop|status" >&2
    exit 2
    ;;
esac
