#!/bin/sh
# Run one etcd and three nodes on this machine (make start, stop and status).
#
#     Process   Clients   Peers
#     node1     8000      9000
#     node2     8001      9001
#     node3     8002      9002
#     etcd      9379      9380
#
# If PORT is set, it replaces 8000, and all other ports move by as much. The file
# data/port has the PORT with which the running processes were started.
#
# Each process keeps its data in data/NAME, its log in data/NAME.log and its
# process ID in data/NAME.pid. The argument of most functions is such a NAME.
set -u
cd "$(dirname "$0")/.." || exit 1
DATA=$(pwd -P)/data
NODES="node1 node2 node3"
DEFAULT_PORT=8000
requested_port=${PORT-}
PORT=$(cat data/port 2>/dev/null) || PORT=$DEFAULT_PORT

# Ignore the user's .curlrc and proxy settings.
curl() { command curl -q --silent --noproxy '*' --max-time 10 "$@"; }

fail() { echo "$1" >&2; exit 1; }

port() {
    case $1 in
    etcd) echo $((PORT + 1379)) ;;
    node*) echo $((PORT + ${1#node} - 1)) ;;
    esac
}

peer_port() { [ "$1" = etcd ] && echo $((PORT + 1380)) || echo $(($(port "$1") + 1000)); }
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
# curl exits with 7 if the connection is refused. It tries ::1 too, where another
# program would get the requests that users send to localhost.
port_is_free() {
    curl --max-time 1 -o /dev/null "http://localhost:$1"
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

any_is_running() {
    for name in etcd $NODES; do
        is_running "$name" && return
    done
    return 1
}

# Set PORT for a start. The ports cannot change while any process is running.
choose_ports() {
    if any_is_running; then
        [ "${requested_port:-$PORT}" = "$PORT" ] ||
            fail "The cluster runs with PORT=$PORT. Run \`make stop\` to change that."
        return
    fi
    PORT=${requested_port:-$DEFAULT_PORT}
    case $PORT in
    0* | *[!0-9]* | ??????*) ;;
    *) [ "$PORT" -ge 1024 ] && [ "$PORT" -le 64000 ] && return ;;
    esac
    fail "PORT must be a number from 1024 to 64000, not $PORT."
}

# A process that has just been killed may keep its ports for a moment.
check_ports() {
    for name in $NODES etcd; do
        is_running "$name" && continue
        for number in "$(port "$name")" "$(peer_port "$name")"; do
            wait_until 2 port_is_free "$number" ||
                fail "Another program has port $number. To move all ports, run:\
 make start PORT=$((PORT + 10))"
        done
    done
}

# terminate NAME...
terminate() {
    for name in "$@"; do
        has_stopped "$name" || kill "$(pid "$name")" || has_stopped "$name" ||
            fail "Cannot stop $name, which is process $(pid "$name")."
    done
    for name in "$@"; do
        wait_until 20 has_stopped "$name" || kill -9 "$(pid "$name")"
        wait_until 10 has_stopped "$name" ||
            fail "$name, which is process $(pid "$name"), does not stop."
        rm -f "data/$name.pid"
    done
}

# give_up MESSAGE
# Stop the processes that this run of the script has started, and exit.
give_up() {
    echo "$1" >&2
    # shellcheck disable=SC2086 # Each name is a separate argument.
    terminate $started
    exit 1
}

# launch NAME COMMAND...
# Start a process unless it is running. It gets a session of its own, which
# keeps the terminal's Ctrl-C away. macOS has no setsid, and uses job control.
launch() {
    name=$1
    shift
    has_stopped "$name" || return 0
    setsid=$(command -v setsid) || set -m
    $setsid "$@" </dev/null >>"data/$name.log" 2>&1 &
    echo $! >"data/$name.pid"
    set +m
    started="$started $name"
}

is_ready() {
    path=_ready
    [ "$1" != etcd ] || path=health
    curl --fail -o /dev/null "$(url "$1")/$path" && is_running "$1"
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
    choose_ports
    check_ports
    mkdir -p data && echo "$PORT" >data/port || exit 1
    started=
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
        "$(url node1)/ring" ||
        fail "The nodes run, but cannot store the ring page. See data/node1.log."
    cat <<END
Three nodes are ready on localhost, ports $PORT, $(port node2) and $(port node3).
  Store a value:   curl -d hello localhost:$PORT/greeting
  Read it back:    curl localhost:$(port node2)/greeting
  Watch the nodes: http://localhost:$PORT/ring, or tail -f data/node*.log
  Stop them:       make stop
END
}

# The nodes need etcd while they stop, so etcd goes last.
stop() {
    if ! any_is_running; then
        echo "No process with its data in $DATA is running."
        return
    fi
    # shellcheck disable=SC2086 # Each name is a separate argument.
    terminate $NODES
    terminate etcd
    echo "The cluster has stopped. Its data remains in data/."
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
    fail "No node responds. Run \`make start\` to start the cluster."
}

case ${1-} in
start | status | stop) "$1" ;;
*) fail "Usage: $0 start|stop|status" ;;
esac
