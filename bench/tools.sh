# shellcheck shell=sh
# The tools with which bench.sh starts servers, runs wrk and measures.
#
# Servers have numbers. Server N listens on port 21000+N, and on 21100+N for its
# peers. All files are in $dir. Each running process has a file NAME.pid there,
# so that stop_all can find it however the script ends.

ETCD=50     # The number of the first etcd member.
TIMEOUT=300 # We give up on a step after so many seconds.

# fail MESSAGE
# The signal ends the script even if a subshell calls this function.
fail() {
    echo "bench: $1" >&2
    kill $$
    exit 1
}

calculate() { awk "BEGIN { printf \"%.3f\n\", ($1) }"; }
now() { date +%s.%N; }
since() { calculate "$(now) - $1"; }
url() { echo "http://127.0.0.1:$((21000 + $1))"; }
http() { curl -q --silent --fail --noproxy '*' --max-time $TIMEOUT "$@"; }
responds() { http -o /dev/null "$1"; }

# metric NAME: Print a metric of node 1.
metric() {
    http "$(url 1)/_metrics" | grep -Po "^estoraje_$1 \K.*" ||
        fail "node 1 does not report estoraje_$1"
}

# metric_is NAME -lt|-le|-ge NUMBER
metric_is() { test "$(metric "$1")" "$2" "$3"; }

# ---- Processes.

# launch NAME COMMAND...
launch() {
    name=$1
    shift
    "$@" >"$dir/$name.out" 2>&1 &
    echo $! >"$dir/$name.pid"
}

# finish NAME [SIGNAL]: Wait for a process to exit, and fail if it has failed.
finish() {
    pid=$(cat "$dir/$1.pid")
    [ $# = 1 ] || kill -s "$2" "$pid" 2>/dev/null || true
    wait "$pid" || fail "$1 failed: $(tail -n 3 "$dir/$1.out")"
    rm "$dir/$1.pid"
}

expect_all_running() {
    for file in "$dir"/*.pid; do
        read -r pid <"$file"
        kill -0 "$pid" 2>/dev/null ||
            fail "a process has exited: $(tail -v -n 3 "${file%pid}out")"
    done
}

# wait_for COMMAND...
wait_for() {
    attempts=$((TIMEOUT * 10))
    until expect_all_running && "$@"; do
        attempts=$((attempts - 1))
        [ $attempts -gt 0 ] || fail "gave up waiting for: $*"
        sleep 0.1
    done
}

# Kill all processes, and delete the files of the servers.
stop_all() {
    cat "$dir"/*.pid 2>/dev/null | xargs kill -s KILL 2>/dev/null || true
    wait
    rm -rf "$dir"/*.pid "$dir"/server*
}

# ---- Servers. The start functions set $urls to the servers that get the load.

# launch_node NUMBER FLAG...
launch_node() {
    number=$1
    shift
    launch "server$number" "$ESTORAJE" -name "node$number" "$@" \
        -port $((21000 + number)) -peerPort $((21100 + number)) \
        -dataPath "$dir/server$number"
}

# start_etcd MEMBERS
start_etcd() {
    members=$(seq $ETCD $((ETCD + $1 - 1)))
    peers=$(for n in $members; do echo "$n=$(url $((100 + n)))"; done)
    for n in $members; do
        launch "server$n" etcd --name "$n" --data-dir "$dir/server$n" \
            --listen-client-urls "$(url "$n")" \
            --advertise-client-urls "$(url "$n")" \
            --listen-peer-urls "$(url $((100 + n)))" \
            --initial-advertise-peer-urls "$(url $((100 + n)))" \
            --initial-cluster "$(echo "$peers" | paste -s -d ,)"
    done
    urls=$(for n in $members; do url "$n"; done)
    for member in $urls; do
        wait_for responds "$member/health"
    done
}

# has_settled NODES: Are so many nodes ready, with all partitions in place?
has_settled() {
    status=$(http "$(url 1)/_cluster_status") || return 1
    [ "$(echo "$status" | grep -o '"Ready"' | wc -l)" = "$1" ] &&
        echo "$status" | grep -q '"moving":0,'
}

# grow FIRST LAST SYNC: Start these nodes of a cluster, and wait for all.
grow() {
    for n in $(seq "$1" "$2"); do
        launch_node "$n" -sync "$3" -etcd "$(url $ETCD)"
    done
    wait_for has_settled "$2"
    urls=$(for n in $(seq "$2"); do url "$n"; done)
    for node in $urls; do
        wait_for responds "$node/_ready"
    done
}

# start_estoraje NODES SYNC: A single node is standalone.
start_estoraje() {
    if [ "$1" = 1 ]; then
        launch_node 1 -sync "$2"
        urls=$(url 1)
        wait_for responds "$urls/_ready"
    else
        start_etcd 1
        grow 1 "$1" "$2"
    fi
}

# ---- Load. It uses $keys keys with values of $value_bytes.

# launch_wrk NAME MODE CONNECTIONS SECONDS [THREADS]
# By default, there is one thread for each of $urls.
# shellcheck disable=SC2086,SC2154 # $urls is a list. bench.sh sets $keys.
launch_wrk() {
    launch "$1" wrk -c "$3" -d "$4" -t "${5:-$(echo $urls | wc -w)}" \
        --timeout 30 -s bench/load.lua "${urls%%[[:space:]]*}" \
        -- "$2" "$keys" "$value_bytes" $urls
}

# finish_wrk NAME [SIGNAL]: Set $requests, $rate, $p50, $p99 and $slowest.
finish_wrk() {
    finish "$@"
    tail -n 1 "$dir/$1.out" >"$dir/result"
    # shellcheck disable=SC2034 # bench.sh uses $slowest.
    read -r requests rate p50 p99 slowest <"$dir/result"
}

# fill MODE: Write all keys, and do not leave the disk busy with them.
fill() {
    launch_wrk wrk "$1" 256 $TIMEOUT 1
    finish wrk
    sync --file-system "$dir"
}

# Compare every byte of the responses for a second.
check() {
    launch_wrk wrk check 12 1 12
    finish wrk
}

# Print the CPU time that all servers have used, in microseconds.
cpu_time() {
    cat "$dir"/server*.pid 2>/dev/null | sed 's|.*|/proc/&/stat|' | xargs cat |
        awk -v hz="$(getconf CLK_TCK)" '{ ticks += $14 + $15 }
            END { printf "%.0f", ticks * 1e6 / hz }'
}

# run MODE CONNECTIONS: Run wrk once, and print RATE P50 P99 CPU_PER_REQUEST.
run() {
    cpu_before=$(cpu_time)
    launch_wrk wrk "$1" "$2" "$DURATION"
    finish_wrk wrk
    cpu=$(calculate "($(cpu_time) - $cpu_before) / $requests")
    echo "$rate $p50 $p99 $cpu"
}

# median COLUMN: Print the median of three runs.
median() { cut -d ' ' -f "$1" "$dir/runs" | sort -g | sed -n 2p; }

# three_times COMMAND...: Keep the output for `median`.
three_times() { for _ in 1 2 3; do "$@"; done >"$dir/runs"; }

# The files are in build/ because /tmp may be in memory, where a sync is free.
mkdir -p build
dir=$(mktemp -d build/bench.XXXXXX)
trap 'stop_all; rm -rf "$dir"' EXIT
trap 'exit 1' HUP INT PIPE TERM
