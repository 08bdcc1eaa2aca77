# shellcheck shell=sh
# Helpers for the scripts in test/scenarios/, which source this file from the
# root of the repository. They require Linux.
#
# Each node has its own address and uses the default ports, as if it ran on its
# own machine (see machines.sh). Functions refer to a node by its number: node 1
# runs on machine 1, is named n1, keeps its data in $dir/n1 and logs to
# $dir/n1.log. When the script exits, all of its processes are killed. $dir is
# deleted too, unless KEEP is set.
set -u
. test/lib/machines.sh

ESTORAJE=${ESTORAJE:-./estoraje}
README=$PWD/README.md
EXIT_SKIPPED=77
FIXED_KEY_COUNT=500

scenario=$(basename "$0" .sh)

# ---- Results. Each of these functions prints its arguments and exits.

pass() {
    echo "passed  $scenario: $*"
    exit 0
}

skip() {
    echo "skipped $scenario: $*"
    exit $EXIT_SKIPPED
}

fail() {
    echo "FAILED  $scenario: $*"
    {
        tail -v -n 10 "$dir"/n[0-9].log 2>/dev/null
        for failed_node in $(running_nodes); do
            echo "==> /_ready of n$failed_node <=="
            curl --max-time 1 "$(url "$failed_node")/_ready"
        done
    } | sed 's/^/        /'
    exit 1
}

# ---- Setting up and cleaning up.

set_up_network

# The value of -initialCluster for nodes 1, 2 and 3.
FOUNDERS=n1=http://$(host 1):2380,n2=http://$(host 2):2380
FOUNDERS=$FOUNDERS,n3=http://$(host 3):2380

# The machine and the client URL of the etcd that start_etcd starts.
ETCD_MACHINE=9
ETCD_URL=http://$(host $ETCD_MACHINE):2379

dir=$(mktemp -d "${TMPDIR:-/tmp}/estoraje-scenario.XXXXXX") || exit 1

clean_up() {
    script_status=$?
    trap '' INT TERM HUP
    for pid_file in "$dir"/*.pid; do
        if [ -e "$pid_file" ]; then
            kill -KILL "$(cat "$pid_file")"
        fi
    done
    wait
    if [ -n "${KEEP-}" ]; then
        echo "The files are in $dir."
        exit $script_status
    fi
    # An etcd sidecar may write files for a moment after its node has died.
    until rm -rf "$dir"; do
        sleep 0.1
    done
    exit $script_status
}
trap 'clean_up 2>/dev/null' EXIT
trap 'exit 130' INT TERM HUP

# ---- Requests and checks.

# Ignore the user's .curlrc and proxy settings.
curl() {
    command curl -q --silent --noproxy '*' --max-time 10 "$@"
}

# url NODE
url() {
    echo "$(host "$1"):8000"
}

# not COMMAND...
# Unlike the shell's "!", this can be passed as an argument to wait_for.
not() {
    ! "$@"
}

# wait_for SECONDS DESCRIPTION COMMAND...
# Retry the command until it succeeds. Fail the scenario on timeout.
wait_for() {
    wait_deadline=$(($(date +%s) + $1))
    wait_error="timed out after $1 s waiting for $2"
    shift 2
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt $wait_deadline ] || fail "$wait_error"
        sleep 0.1
    done
}

# expect_status STATUS CURL_ARGUMENT...
# Send a request and check its status. The response body is left in $dir/body.
expect_status() {
    expected_status=$1
    shift
    actual_status=$(curl -o "$dir/body" -w '%{http_code}' "$@")
    if [ "$actual_status" != "$expected_status" ]; then
        fail "curl $* returned $actual_status instead of $expected_status:" \
            "$(head -c 200 "$dir/body")"
    fi
}

# recipe HEADING NUMBER
# Print a code block of the README. The first one after the heading is number 1.
recipe() {
    awk -v heading="### $1" -v wanted="$2" '
        /^```/ { is_code = !is_code; number += is_code; next }
        /^#/ && !is_code { is_section = $0 == heading; number = 0 }
        is_section && is_code && number == wanted { print; is_found = 1 }
        END { exit !is_found }' "$README" ||
        fail "the README has no code block $2 under \"$1\"" >&2
}

# has_logged NODE PATTERN
has_logged() {
    grep -q -- "$2" "$dir/n$1.log"
}

# write_fixed_keys NODE
# Store the keys fixed/1, fixed/2 and so on, which a scenario reads back later
# to show that no data was lost.
write_fixed_keys() {
    curl --fail --fail-early -X PUT -d original \
        "$(url "$1")/fixed/[1-$FIXED_KEY_COUNT]" ||
        fail "could not write the fixed keys through n$1"
}

# expect_fixed_keys NODE [QUERY]
# With the query "?stale", the keys must be in the node's own logs.
expect_fixed_keys() {
    keys_found=$(curl --fail --fail-early -w '\n' \
        "$(url "$1")/fixed/[1-$FIXED_KEY_COUNT]${2-}" | grep -cx original)
    if [ "$keys_found" != $FIXED_KEY_COUNT ]; then
        fail "n$1 returned only $keys_found of $FIXED_KEY_COUNT keys"
    fi
}

# ---- Background processes, which are identified by a name such as n1 or etcd.

# spawn NAME COMMAND...
spawn() {
    spawn_name=$1
    shift
    "$@" </dev/null >>"$dir/$spawn_name.log" 2>&1 &
    echo $! >"$dir/$spawn_name.pid"
}

# pid_of NAME
pid_of() {
    cat "$dir/$1.pid"
}

# send_signal SIGNAL NAME
send_signal() {
    kill "-$1" "$(pid_of "$2")"
}

# wait_for_exit NAME
# Set $exit_status to the exit status of the process.
wait_for_exit() {
    wait_for 60 "$1 to exit" not send_signal 0 "$1" 2>/dev/null
    wait "$(pid_of "$1")" 2>/dev/null
    exit_status=$?
    rm "$dir/$1.pid"
}

# expect_exit NAME STATUS
expect_exit() {
    wait_for_exit "$1"
    if [ "$exit_status" != "$2" ]; then
        fail "$1 exited with status $exit_status instead of $2"
    fi
}

# kill_process NAME
kill_process() {
    send_signal KILL "$1"
    wait_for_exit "$1"
}

# stop_process NAME
stop_process() {
    send_signal TERM "$1"
    wait_for_exit "$1"
}

# ---- Nodes.

# start_node NODE [FLAG...]
# With IPv6, the nodes with even numbers listen on 0.0.0.0, as a node in a
# container would. That value must include the IPv6 addresses.
start_node() {
    new_node=$1
    shift
    echo "$*" >"$dir/n$new_node.flags"
    if [ "$NETWORK" = ipv6 ] && [ $((new_node % 2)) = 0 ]; then
        set -- -listen 0.0.0.0 "$@"
    fi
    spawn "n$new_node" on_machine "$new_node" "$ESTORAJE" -name "n$new_node" \
        -host "$(bare_host "$new_node")" -dataPath "$dir/n$new_node" "$@"
}

# restart_node NODE
# Start a node that has exited, with the same flags as the last time.
restart_node() {
    # shellcheck disable=SC2046 # No flag contains a space.
    start_node "$1" $(cat "$dir/n$1.flags")
}

# Print the numbers of the nodes that were started and have not been waited for.
running_nodes() {
    for running_node in 1 2 3 4 5 6 7 8; do
        if [ -e "$dir/n$running_node.pid" ]; then
            echo $running_node
        fi
    done
}

# start_cluster_node NODE [FLAG...]
start_cluster_node() {
    start_node "$@" -initialCluster "$FOUNDERS"
}

# kill_node NODE
# Also wait for the node's sidecar to die, so that its directory can be changed.
kill_node() {
    kill_process "n$1"
    wait_for 10 "the sidecar of n$1 to exit" not curl "$(host "$1"):2379/health"
}

# kill_nodes NODE...
# Send all signals first, so that the cluster has no time to reconfigure.
kill_nodes() {
    for killed_node in "$@"; do
        send_signal KILL "n$killed_node"
    done
    for killed_node in "$@"; do
        kill_node "$killed_node" 2>/dev/null
    done
}

# wait_until_ready NODE
wait_until_ready() {
    wait_for 60 "n$1 to become ready" curl --fail "$(url "$1")/_ready"
}

# is_rebalanced NODE
# Succeed if, in this node's view, every partition is on its assigned nodes.
is_rebalanced() {
    curl "$(url "$1")/_cluster_status" | grep -q '"moving":0,'
}

# wait_until_rebalanced NODE
wait_until_rebalanced() {
    wait_for 60 "n$1 to report that no partition is moving" is_rebalanced "$1"
}

# is_degraded NODE
is_degraded() {
    curl "$(url "$1")/_ready" | grep -q degraded
}

# is_evicted NODE OBSERVER
# Succeed if OBSERVER reports a sample key's replica set without NODE.
is_evicted() {
    replica_set=$(curl --fail "$(url "$2")/_nodes/fixed/1") || return
    ! echo "$replica_set" | grep -qF "$(url "$1")"
}

# wait_until_evicted NODE OBSERVER
wait_until_evicted() {
    wait_for 10 "n$1 to be evicted" is_evicted "$1" "$2"
}

# is_etcd_healthy NODE
# A sidecar rejects every request that has a Host header.
is_etcd_healthy() {
    curl --fail --http1.0 -H Host: "$(host "$1"):2379/health"
}

# start_cluster [FLAG...]
# Start nodes 1, 2 and 3, each with an etcd sidecar, and wait until they are
# ready.
# shellcheck disable=SC2120 # Most scenarios pass no flags.
start_cluster() {
    for founder in 1 2 3; do
        start_cluster_node $founder "$@"
    done
    for founder in 1 2 3; do
        wait_until_ready $founder
    done
    wait_until_rebalanced 1
}

# ---- An external etcd.

# start_etcd [FLAG...]
# etcd cannot bind to a hostname, so in that mode it binds to all addresses.
# shellcheck disable=SC2120 # Most scenarios pass no flags.
start_etcd() {
    etcd_address=$(host $ETCD_MACHINE | sed 's/^machine.*/0.0.0.0/')
    spawn etcd on_machine $ETCD_MACHINE etcd --data-dir "$dir/etcd" \
        --listen-client-urls "http://$etcd_address:2379" \
        --listen-peer-urls "http://$etcd_address:2380" \
        --advertise-client-urls "$ETCD_URL" "$@"
    wait_for 20 "etcd to start" curl --fail "$ETCD_URL/version"
}

# start_nodes_with_external_etcd NODE...
start_nodes_with_external_etcd() {
    for external_node in "$@"; do
        start_node "$external_node" -etcd "$ETCD_URL"
        wait_until_ready "$external_node"
    done
    wait_until_rebalanced "$1"
}

# etcdctl ARGUMENT...
etcdctl() {
    ETCDCTL_API=3 command etcdctl --endpoints "$ETCD_URL" "$@" \
        >"$dir/etcdctl.log" 2>&1 || fail "etcdctl $*: $(cat "$dir/etcdctl.log")"
}
