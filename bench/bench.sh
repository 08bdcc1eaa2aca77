#!/usr/bin/env bash
# Measure the cost of a request, and the effect of background work and failures
# on clients.
#
# Usage: make bench [SETTING=VALUE...]
#
#   Setting     Default      Meaning
#   rows        (all)        The benchmarks to run, from the list below.
#   runs        5            Runs per measurement. The median is reported.
#   seconds     2            The duration of one run.
#   keys        200000       The number of keys.
#   size        1024         The size of a value in bytes.
#   startkeys   10000000     The number of 100-byte values for `start`.
#   idlers      5000         The number of idle connections for `idle`.
#   ESTORAJE    ./estoraje   The executable to measure.
#
# The servers and wrk compete for the same CPUs, so requests per second would
# measure wrk as much as the server. Most results are therefore ratios to a
# reference that is measured just before, such as the minimal server in
# bench/baseline.c.
#
#   Row          Measurement
#   cost         CPU time per GET and PUT on a standalone node, relative to the
#                baseline.
#   replicated   CPU time per PUT, summed over three nodes, relative to the
#                baseline. etcd is excluded because requests do not involve it.
#   large        The same ratios for 16 MB values, transferred one at a time.
#                The throughput is also shown; it depends on the machine.
#   compact      p99 GET latency during compaction, relative to normal.
#   catchup      p99 GET latency on two nodes while the third catches up from an
#                empty directory, relative to normal.
#   idle         GET throughput with many idle connections, relative to normal.
#   start        Memory per key, and the time a node takes to become ready when
#                its logs are in the page cache.
#   kill, pause  The slowest GET and PUT on two nodes when the third receives
#                SIGKILL or SIGSTOP.
#
# With the default settings, a full run takes about ten minutes and needs 6 GB
# of disk space. The script requires Linux, because it reads /proc.
set -u
export LC_ALL=C
cd "$(dirname "$0")/.." || exit 2

ALL_ROWS="cost replicated large compact catchup idle start kill pause"
: "${rows:=$ALL_ROWS}" "${runs:=5}" "${seconds:=2}"
: "${keys:=200000}" "${size:=1024}" "${startkeys:=10000000}" "${idlers:=5000}"
: "${ESTORAJE:=./estoraje}"

# Servers are identified by number. 1, 2 and 3 are the nodes of a cluster.
STANDALONE=4
BASELINE=5

# The ports depend on the process ID, so that two benchmarks do not collide.
BASE_PORT=$((10000 + $$ % 60 * 30))

WAIT_TIMEOUT_SECONDS=120
UNTIL_INTERRUPTED=3600 # A duration in seconds that no measurement reaches.
LARGE_VALUE_MB=16
LARGE_VALUE_COUNT=16
LARGE_READS_PER_VALUE=8

declare -A pids # The background processes, by server number or load name.

# ---- Utilities.

# fail MESSAGE [LOG_FILE]
fail() {
    echo "bench.sh: $1" >&2
    if [ $# -gt 1 ]; then
        tail -n 5 "$2" >&2
    fi
    exit 1
}

# calculate AWK_EXPRESSION
calculate() {
    awk "BEGIN { print ($1) }"
}

# median NUMBER...
median() {
    printf '%s\n' "$@" | sort -g | sed -n "$((($# + 1) / 2))p"
}

# wait_for COMMAND...
wait_for() {
    local deadline=$((SECONDS + WAIT_TIMEOUT_SECONDS))
    until "$@"; do
        ((SECONDS < deadline)) ||
            fail "timed out after $WAIT_TIMEOUT_SECONDS s waiting for: $*"
        sleep 0.1 # Polling more often would disturb the measurement.
    done
}

# report LABEL '<='|'>=' TARGET SAMPLE...
# Print one line of the table, which compares the median sample to the target.
report() {
    local label=$1 operator=$2 target=$3 value verdict=missed
    value=$(median "${@:4}")
    if [ "$(calculate "$value $operator $target")" = 1 ]; then
        verdict=met
    fi
    printf '%-54s %8.2f   %s %-4s %s\n' \
        "$label" "$value" "$operator" "$target" $verdict
}

# ---- Servers.

client_port() { echo $((BASE_PORT + $1)); }
peer_port() { echo $((BASE_PORT + 10 + $1)); }
etcd_peer_url() { echo "http://127.0.0.1:$((BASE_PORT + 20 + 2 * $1))"; }
url() { echo "http://127.0.0.1:$(client_port "$1")"; }

# Ignore the user's .curlrc and proxy settings.
CURL=(curl -q --silent --noproxy '*')

# start_node NODE [FLAG...]
start_node() {
    "$ESTORAJE" -name "n$1" -dataPath "$dir/n$1" -port "$(client_port "$1")" \
        -peerPort "$(peer_port "$1")" "${@:2}" >"$dir/n$1.log" 2>&1 &
    pids[$1]=$!
}

# start_cluster_node NODE
start_cluster_node() {
    start_node "$1" -initialCluster \
        "n1=$(etcd_peer_url 1),n2=$(etcd_peer_url 2),n3=$(etcd_peer_url 3)"
}

# is_ready NODE
is_ready() {
    kill -0 "${pids[$1]}" || fail "n$1 exited unexpectedly" "$dir/n$1.log"
    "${CURL[@]}" --fail -o /dev/null "$(url "$1")/_ready"
}

# has_caught_up NODE
has_caught_up() {
    is_ready "$1" &&
        "${CURL[@]}" "$(url "$1")/_cluster_status" | grep -q '"moving":0,'
}

# stop_process NAME [SIGNAL]
stop_process() {
    kill "-${2:-TERM}" "${pids[$1]}"
    wait "${pids[$1]}" 2>/dev/null
    unset "pids[$1]"
}

# fill NODE KEYS VALUE_BYTES
# Write the first KEYS keys. Then wait until they are on disk, so that
# writeback does not slow down the next measurement.
fill() {
    wrk -t1 -c16 -d${UNTIL_INTERRUPTED}s -s bench/load.lua "$(url "$1")" \
        -- fill "$2" "$3" >/dev/null
    sync
}

# start_standalone KEYS VALUE_BYTES [FLAG...]
start_standalone() {
    start_node $STANDALONE "${@:3}"
    wait_for is_ready $STANDALONE
    fill $STANDALONE "$1" "$2"
}

# start_cluster KEYS VALUE_BYTES
start_cluster() {
    local node
    for node in 1 2 3; do
        start_cluster_node $node
    done
    for node in 1 2 3; do
        wait_for is_ready $node
    done
    fill 1 "$1" "$2"
}

# start_baseline KEYS VALUE_BYTES
start_baseline() {
    mkdir -p build
    "${CC:-cc}" -O2 -std=c11 -D_POSIX_C_SOURCE=200809L -o build/baseline \
        bench/baseline.c || exit 1
    build/baseline "$(client_port $BASELINE)" "$dir" "$1" "$2" &
    pids[$BASELINE]=$!
    wait_for "${CURL[@]}" -o /dev/null "$(url $BASELINE)/key"
}

# ---- Load.

# start_load NAME get|put SERVER...
# Start wrk in the background with one thread per server. The caller can
# override $connections (per server), $duration (in seconds) and $delay_ms (the
# time that a connection waits before each request).
start_load() {
    local name=$1 mode=$2 server ports=()
    shift 2
    for server in "$@"; do
        ports+=("$(client_port "$server")")
    done
    DELAY_MS=$delay_ms wrk -t$# -c$((connections * $#)) -d"${duration}s" \
        --timeout 1m -s bench/load.lua "$(url "$1")" \
        -- "$mode" "$keys" "$size" "${ports[@]}" >"$dir/$name.out" &
    pids[$name]=$!
}
connections=64
duration=$seconds
delay_ms=

# finish_load NAME
# Wait for wrk to exit, and set $requests, $p99_us, $max_us and $errors.
finish_load() {
    wait "${pids[$1]}"
    unset "pids[$1]"
    read -r _ requests p99_us max_us errors < <(grep '^result' "$dir/$1.out")
}

expect_no_errors() {
    [ "$errors" = 0 ] || fail "$errors requests failed"
}

# run_load get|put SERVER...
# Run wrk for $seconds and set the same variables as finish_load.
run_load() {
    start_load load "$@"
    finish_load load
    expect_no_errors
}

# run_large_transfers get|put SERVER...
# Write or read the large values of run number $run through the first server.
# Set $requests and $mb_per_second.
run_large_transfers() {
    local mode=$1 server=$2 urls options=() started_at=$EPOCHREALTIME
    urls="$(url "$server")/$run-[10-$((10 + LARGE_VALUE_COUNT - 1))]"
    requests=$LARGE_VALUE_COUNT
    if [ "$mode" = put ]; then
        options=(-H Expect: -T "$dir/large-value")
    else
        # curl does not send the fragment, so this repeats each request.
        urls+="#[1-$LARGE_READS_PER_VALUE]"
        requests=$((requests * LARGE_READS_PER_VALUE))
    fi

    # Pin the server and the client to different CPUs. If they happened to run
    # on the same CPU, the data would stay in its cache and cost half as much.
    taskset --all-tasks --cpu-list --pid 1 "${pids[$server]}" >/dev/null
    taskset --cpu-list 0 "${CURL[@]}" --show-error --fail --fail-early \
        "${options[@]}" "$urls" >/dev/null || fail "a large transfer failed"
    mb_per_second=$(calculate \
        "$requests * $LARGE_VALUE_MB / ($EPOCHREALTIME - $started_at)")
}

# ---- Measurements.

# cpu_time_ns SERVER...
# Print the total CPU time that all threads of these servers have used.
cpu_time_ns() {
    local server files=()
    for server in "$@"; do
        files+=("/proc/${pids[$server]}/task"/*/schedstat)
    done
    awk '{ sum += $1 } END { printf "%.0f", sum }' "${files[@]}"
}

# measure_cpu LOAD_FUNCTION get|put SERVER...
# Run the load and set $ns_per_request.
measure_cpu() {
    local servers=("${@:3}") before after
    before=$(cpu_time_ns "${servers[@]}") ||
        fail "one of the servers ${servers[*]} is not running"
    "$@"
    sleep 1 # Include the periodic sync that follows the last request.
    after=$(cpu_time_ns "${servers[@]}")
    ns_per_request=$(calculate "($after - $before) / $requests")
}

# compare_cpu LABEL TARGET LOAD_FUNCTION get|put NODE...
# Alternate between the baseline and the nodes, and report the ratio of their
# CPU times.
compare_cpu() {
    local label=$1 target=$2 load_function=$3 mode=$4 nodes=("${@:5}")
    local run baseline_ns mb_per_second='' ratios=() throughputs=()
    for ((run = 0; run < runs; run++)); do
        measure_cpu "$load_function" "$mode" $BASELINE
        baseline_ns=$ns_per_request
        measure_cpu "$load_function" "$mode" "${nodes[@]}"
        ratios+=("$(calculate "$ns_per_request / $baseline_ns")")
        throughputs+=("$mb_per_second")
    done
    report "$label" '<=' "$target" "${ratios[@]}"
    if [ -n "$mb_per_second" ]; then
        printf '%-54s %8.0f\n' "    Throughput of one client (MB/s)" \
            "$(median "${throughputs[@]}")"
    fi
}

# measure_gets_until CONDITION NODE...
# Send GETs until the command CONDITION succeeds, and set $p99_us.
measure_gets_until() {
    duration=$UNTIL_INTERRUPTED start_load load get "${@:2}"
    # shellcheck disable=SC2086 # The condition may have arguments.
    wait_for $1
    kill -INT "${pids[load]}"
    finish_load load
    expect_no_errors
}

# ---- Rows.

row_cost() {
    start_baseline "$keys" "$size"
    start_standalone "$keys" "$size"
    compare_cpu "CPU per GET (x baseline)" 1.2 run_load get $STANDALONE
    compare_cpu "CPU per PUT (x baseline)" 1.4 run_load put $STANDALONE
}

row_replicated() {
    start_baseline "$keys" "$size"
    start_cluster "$keys" "$size"
    compare_cpu "CPU per PUT, sum of 3 nodes (x baseline)" 3.5 \
        run_load put 1 2 3
}

row_large() {
    local value_bytes=$((LARGE_VALUE_MB * 1000000))
    start_baseline $LARGE_VALUE_COUNT $value_bytes
    start_standalone 1 "$size"
    start_cluster 1 "$size"
    head -c $value_bytes /dev/zero >"$dir/large-value"
    compare_cpu "CPU per 16 MB PUT (x baseline)" 2 \
        run_large_transfers put $STANDALONE
    compare_cpu "CPU per 16 MB GET (x baseline)" 3 \
        run_large_transfers get $STANDALONE
    compare_cpu "CPU per 16 MB PUT, sum of 3 nodes (x baseline)" 10 \
        run_large_transfers put 1 2 3
}

is_compacting() {
    compgen -G "$dir/n$STANDALONE/*.new" >/dev/null
}

has_finished_compacting() {
    ! is_compacting
}

# Compaction starts when more than half of a log is garbage. Overwriting 90% of
# the keys stays below that threshold, and overwriting another 20% crosses it.
# We use one partition because small logs are compacted too quickly to observe.
row_compact() {
    local run normal_p99_us ratios=()
    for ((run = 0; run < runs; run++)); do
        start_standalone "$keys" "$size" -partitions 1
        fill $STANDALONE $((keys * 90 / 100)) "$size"
        run_load get $STANDALONE
        normal_p99_us=$p99_us

        fill $STANDALONE $((keys * 20 / 100)) "$size"
        wait_for is_compacting
        measure_gets_until has_finished_compacting $STANDALONE
        ratios+=("$(calculate "$p99_us / $normal_p99_us")")

        stop_process $STANDALONE
        rm -r "$dir/n$STANDALONE"
    done
    report "GET p99 during compaction (x normal)" '<=' 2 "${ratios[@]}"
}

row_catchup() {
    local run normal_p99_us ratios=()
    start_cluster "$keys" "$size"
    for ((run = 0; run < runs; run++)); do
        run_load get 1 2
        normal_p99_us=$p99_us

        # Delete the node's data, but keep that of its etcd sidecar.
        stop_process 3
        rm "$dir/n3/"*.log "$dir/n3/node" "$dir/n3/view"
        start_cluster_node 3
        measure_gets_until "has_caught_up 3" 1 2
        ratios+=("$(calculate "$p99_us / $normal_p99_us")")
    done
    report "GET p99 while a node catches up (x normal)" '<=' 2 "${ratios[@]}"
}

has_all_idle_connections() {
    local count
    count=$("${CURL[@]}" "$(url $STANDALONE)/_metrics" |
        sed -n 's/^estoraje_connections //p')
    [ "$count" -ge "$idlers" ]
}

row_idle() {
    local run normal_requests ratios=()
    start_standalone "$keys" "$size"
    for ((run = 0; run < runs; run++)); do
        run_load get $STANDALONE
        normal_requests=$requests

        connections=$idlers duration=$UNTIL_INTERRUPTED \
            delay_ms=$((UNTIL_INTERRUPTED * 1000)) \
            start_load idle get $STANDALONE
        wait_for has_all_idle_connections
        run_load get $STANDALONE
        ratios+=("$(calculate "$requests / $normal_requests")")
        stop_process idle INT
    done
    report "GET throughput with $idlers idle connections (x normal)" '>=' 0.5 \
        "${ratios[@]}"
}

# memory_bytes NODE
memory_bytes() {
    awk '$1 == "RssAnon:" { printf "%.0f", $2 * 1024 }' \
        "/proc/${pids[$1]}/status"
}

row_start() {
    local value_bytes=100 warmup_keys=2000 run before after started_at times=()

    # The first few keys allocate memory that does not grow with the key count.
    start_standalone $warmup_keys $value_bytes
    before=$(memory_bytes $STANDALONE)
    fill $STANDALONE "$startkeys" $value_bytes
    after=$(memory_bytes $STANDALONE)
    report "Memory per key with $startkeys keys (bytes)" '<=' 32 \
        "$(calculate "($after - $before) / $startkeys")"

    for ((run = 0; run < runs; run++)); do
        stop_process $STANDALONE
        cat "$dir/n$STANDALONE"/*.log >/dev/null # Warm the page cache.
        started_at=$EPOCHREALTIME
        start_node $STANDALONE
        wait_for is_ready $STANDALONE
        times+=("$(calculate "$EPOCHREALTIME - $started_at")")
    done
    report "Restart time with $startkeys keys (s)" '<=' 4 "${times[@]}"
}

# measure_failure DESCRIPTION TARGET COMMAND...
# Report the slowest requests on nodes 1 and 2 when COMMAND disables node 3.
measure_failure() {
    local description=$1 target=$2 run get_times=() put_times=()
    local connections=8 duration=5 delay_ms=5
    start_cluster "$keys" "$size"
    for ((run = 0; run < runs; run++)); do
        start_load gets get 1
        start_load puts put 2
        sleep 1 # Let the load reach a steady state.
        "${@:3}"

        finish_load gets
        get_times+=("$(calculate "$max_us / 1e6")")
        finish_load puts
        put_times+=("$(calculate "$max_us / 1e6")")

        if [ -n "${pids[3]-}" ]; then
            stop_process 3 KILL
        fi
        start_cluster_node 3
        wait_for has_caught_up 3
    done
    report "Slowest GET when $description (s)" '<=' "$target" "${get_times[@]}"
    report "Slowest PUT when $description (s)" '<=' "$target" "${put_times[@]}"
}

# pause_process NAME
pause_process() {
    kill -STOP "${pids[$1]}"
}

row_kill() {
    measure_failure "a node is killed" 2 stop_process 3 KILL
}

row_pause() {
    measure_failure "a node is paused" 3 pause_process 3
}

# ---- Main program.

clean_up() {
    trap '' INT TERM HUP
    if [ ${#pids[@]} -gt 0 ]; then
        kill -KILL "${pids[@]}" 2>/dev/null
    fi
    wait
    # An etcd sidecar may write files for a moment after its node has died.
    until rm -rf "$dir"; do
        sleep 0.1
    done
}

print_heading() {
    local cpu_model
    cpu_model=$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1)
    echo "Machine: $(nproc) x $cpu_model"
    echo "Settings: median of $runs runs of $seconds s," \
        "$keys keys, $size-byte values"
    printf '%-54s %8s   %s\n' '' Result Target
}

for row in $rows; do
    declare -F "row_$row" >/dev/null ||
        fail "there is no row named '$row'; the rows are: $ALL_ROWS"
done
command -v "$ESTORAJE" >/dev/null || fail "$ESTORAJE is not an executable file"

ulimit -n "$(ulimit -Hn)"
dir=$(mktemp -d "${TMPDIR:-/tmp}/estoraje-bench.XXXXXX") || exit 1
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

print_heading
for row in $rows; do
    "row_$row"
    for name in "${!pids[@]}"; do
        stop_process "$name"
    done
    rm -rf "${dir:?}"/*
done
