#!/usr/bin/env bash
# Measure the cost of a request, and the effect of background work and failures
# on clients.
#
# Usage: make bench [SETTING=VALUE...]
#
#   Setting     Default      Meaning
#   rows        (all)        The benchmarks to run, from the list below.
#   runs        5            Runs per measurement.
#   slowruns    3            The same for the slower rows.
#   seconds     2            The duration of one run.
#   keys        200000       The number of keys.
#   size        1024         The size of a value in bytes.
#   startkeys   10000000     The number of 100-byte values for `start`.
#   idlers      5000         The number of connections for `idle` and `waiters`.
#   expirekeys  1000000      The number of keys that `expiry` expires at once.
#   nodes       24           The size of the cluster after `growth`, at most 64.
#   ESTORAJE    ./estoraje   The executable to measure.
#
# The servers and wrk compete for the same CPUs, so requests per second would
# measure wrk as much as the server. Most results are therefore ratios to a
# reference that is measured just before, such as the minimal server in
# bench/baseline.c. The table gives the median and the range of the runs. The
# request rate and the latencies are medians too, but they describe only this
# machine. The table goes to stdout, and progress goes to stderr.
#
#   Row          Measurement
#   cost         CPU time per GET and PUT on a standalone node, relative to the
#                baseline.
#   replicated   CPU time per PUT, summed over three nodes, relative to the
#                baseline. etcd is excluded because requests do not involve it.
#   durable      PUTs with -sync always on one node and on three, next to etcd
#                with as many members. For one client, the result is the median
#                latency that -sync always adds, relative to an append and fsync
#                (bench/append.c). For 64 clients, the result is the throughput
#                relative to etcd's, which is measured through its HTTP gateway.
#   large        CPU time per request for 16 MB values, transferred one at a
#                time, and the throughput of that one client.
#   compact      p99 GET latency during compaction, relative to normal.
#   catchup      p99 GET latency on two nodes while the third catches up from
#                empty logs, relative to normal.
#   idle         GET throughput with many idle connections, relative to normal.
#   waiters      GET and PUT throughput with many clients that use ?wait,
#                relative to as many idle connections.
#   wake         The time from sending a write until a waiter has its response,
#                in a cluster of four, on a follower and on a node that is not a
#                replica.
#   expiry       How late keys expire on three nodes. Then the slowest GET and
#                the evictions while many keys expire in the same second.
#   start        Memory per key, and the time a node takes to become ready when
#                its logs are in the page cache.
#   kill, pause  The slowest GET and PUT on two nodes when the third receives
#                SIGKILL or SIGSTOP.
#   growth       The time until all partitions are in place when many nodes join
#                a cluster of three at once. Meanwhile, the script times
#                /_cluster_status, and bench/verify.lua checks responses.
#
# With the default settings, a full run takes about ten minutes and needs 6 GB
# of disk space. The script requires Linux, because it reads /proc.
set -u
export LC_ALL=C
cd "$(dirname "$0")/.." || exit 2

ALL_ROWS="cost replicated durable large compact catchup idle waiters wake"
ALL_ROWS+=" expiry start kill pause growth"
: "${rows:=$ALL_ROWS}" "${runs:=5}" "${slowruns:=3}" "${seconds:=2}"
: "${keys:=200000}" "${size:=1024}" "${startkeys:=10000000}" "${idlers:=5000}"
: "${expirekeys:=1000000}" "${nodes:=24}" "${ESTORAJE:=./estoraje}"

# Servers are identified by number. The nodes of a cluster count from 1.
STANDALONE=70
BASELINE=71
ETCD_MEMBERS=(72 73 74)

# The ports depend on the process ID, so that two benchmarks do not collide.
BASE_PORT=$((10000 + $$ % 50 * 400))

WAIT_TIMEOUT_SECONDS=300
UNTIL_INTERRUPTED=3600 # A duration in seconds that no measurement reaches.
LARGE_VALUE_MB=16
LARGE_VALUE_COUNT=16
LARGE_READS_PER_VALUE=8
CLIENTS_PER_SERVER=64
GROWTH_KEYS=20000
APPEND_COUNT=1000
WAKE_COUNT=50
LATENESS_COUNT=20

declare -A pids # The background processes, by server number or load name.
declare -A samples # The results of all runs so far, by "SERIES.QUANTITY".

# ---- Utilities.

# progress MESSAGE
# On a terminal, each message replaces the previous one.
progress() {
    if [ -t 2 ]; then
        printf '\r\033[K%s' "${1:+[$SECONDS s] $row: $1}" >&2
    elif [ -n "$1" ]; then
        echo "[$SECONDS s] $row: $1" >&2
    fi
}

# fail MESSAGE [LOG_FILE]
fail() {
    progress ''
    echo "bench.sh: $1" >&2
    if [ $# -gt 1 ]; then
        tail -n 5 "$2" >&2
    fi
    exit 1
}

# calculate AWK_EXPRESSION
calculate() {
    awk "BEGIN { printf \"%.10g\", ($1) }"
}

# not COMMAND...
not() {
    ! "$@"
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

# ---- The table. A series holds the samples for one line of the table.

TABLE_FORMAT='%-45s %6s %12s %-13s %6s %6s %6s\n'

# print_line COLUMN...
print_line() {
    progress ''
    # shellcheck disable=SC2059
    printf "$TABLE_FORMAT" "$@" | sed 's/ *$//'
}

# record SERIES AWK_EXPRESSION
record() {
    samples[$1.result]+=" $(calculate "$2")"
}

# record_load SERIES
# Record the request rate and the latencies of the load that has just finished.
record_load() {
    samples[$1.rate]+=" $rate"
    samples[$1.p50]+=" $(calculate "$p50_us / 1000")"
    samples[$1.p99]+=" $(calculate "$p99_us / 1000")"
}

# sorted SERIES.QUANTITY
sorted() {
    # shellcheck disable=SC2086 # The samples are separated by spaces.
    printf '%s\n' ${samples[$1]-} | sort -g
}

# median SERIES.QUANTITY
median() {
    sorted "$1" | awk 'NF { value[++count] = $1 }
        END {
            low = int((count + 1) / 2)
            if (count > 0)
                print (value[low] + value[count + 1 - low]) / 2
        }'
}

# round
# Copy a number from stdin, with fewer decimals the larger the number is.
round() {
    awk '!NF { next }
        $1 >= 100 || $1 == 0 { printf "%.0f", $1; next }
        $1 >= 10 { printf "%.1f", $1; next }
        { printf "%.2f", $1 }'
}

# report SERIES LABEL ['<='|'>=' TARGET]
# Print the line for a series, and forget its samples.
report() {
    local series=$1 label=$2 result range='' target=''
    result=$(median "$series.result")
    if [ "$(sorted "$series.result" | wc -l)" -gt 1 ]; then
        range=$(sorted "$series.result" | head -n 1 | round)
        range+=" to $(sorted "$series.result" | tail -n 1 | round)"
    fi
    if [ $# -gt 2 ]; then
        target="$3 $4 missed"
        if [ "$(calculate "$result $3 $4")" = 1 ]; then
            target="$3 $4 met"
        fi
    fi
    print_line "$label" "$(round <<<"$result")" "$range" "$target" \
        "$(median "$series.rate" | round)" "$(median "$series.p50" | round)" \
        "$(median "$series.p99" | round)"
    unset "samples[$series."{result,rate,p50,p99}"]"
}

# ---- Servers.

client_port() { echo $((BASE_PORT + $1)); }
peer_port() { echo $((BASE_PORT + 100 + $1)); }
etcd_peer_url() { echo "http://127.0.0.1:$((BASE_PORT + 200 + 2 * $1))"; }
url() { echo "http://127.0.0.1:$(client_port "$1")"; }

# Ignore the user's .curlrc and proxy settings.
CURL=(curl -q --silent --noproxy '*')

# start_node NODE [FLAG...]
start_node() {
    "$ESTORAJE" -name "n$1" -dataPath "$dir/n$1" -port "$(client_port "$1")" \
        -peerPort "$(peer_port "$1")" "${@:2}" >"$dir/n$1.log" 2>&1 &
    pids[$1]=$!
}

# start_cluster_node NODE [FLAG...]
start_cluster_node() {
    start_node "$@" -initialCluster \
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

# stop_all
# Kill all servers and loads, and delete their files.
stop_all() {
    if [ ${#pids[@]} -gt 0 ]; then
        kill -KILL "${pids[@]}"
    fi
    wait
    pids=()
    # An etcd sidecar may write files for a moment after its node has died.
    until rm -rf "${dir:?}"/*; do
        sleep 0.1
    done
} 2>/dev/null

# fill NODE KEYS VALUE_BYTES
# Write the first KEYS keys. Then wait until they are on disk, so that
# writeback does not slow down the next measurement.
fill() {
    progress "writing $2 keys"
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

# start_cluster KEYS VALUE_BYTES [FLAG...]
start_cluster() {
    local node
    for node in 1 2 3; do
        start_cluster_node $node "${@:3}"
    done
    for node in 1 2 3; do
        wait_for is_ready $node
    done
    fill 1 "$1" "$2"
}

# start_etcd SERVER...
# Start an etcd cluster with the default settings.
start_etcd() {
    local server members=''
    for server in "$@"; do
        members+=",e$server=$(etcd_peer_url "$server")"
    done
    for server in "$@"; do
        etcd --name "e$server" --data-dir "$dir/e$server" \
            --initial-cluster "${members#,}" \
            --listen-client-urls "$(url "$server")" \
            --advertise-client-urls "$(url "$server")" \
            --listen-peer-urls "$(etcd_peer_url "$server")" \
            --initial-advertise-peer-urls "$(etcd_peer_url "$server")" \
            >"$dir/e$server.log" 2>&1 &
        pids[$server]=$!
    done
    for server in "$@"; do
        wait_for "${CURL[@]}" --fail --max-time 5 -o /dev/null \
            "$(url "$server")/health"
    done
}

# compile PROGRAM
compile() {
    mkdir -p build
    "${CC:-cc}" -O2 -std=c11 -D_POSIX_C_SOURCE=200809L -o "build/$1" \
        "bench/$1.c" || exit 1
}

# start_baseline KEYS VALUE_BYTES
start_baseline() {
    compile baseline
    build/baseline "$(client_port $BASELINE)" "$dir" "$1" "$2" &
    pids[$BASELINE]=$!
    wait_for "${CURL[@]}" -o /dev/null "$(url $BASELINE)/key"
}

# ---- Load.

# start_load NAME get|put|wait|etcd SERVER...
# Start wrk in the background with one thread per server. The caller can
# override $clients (the total number of connections), $duration (in seconds)
# and $delay_ms (the time that a connection waits before each request).
start_load() {
    local name=$1 mode=$2 server ports=()
    shift 2
    for server in "$@"; do
        ports+=("$(client_port "$server")")
    done
    DELAY_MS=$delay_ms wrk -t$# -c"${clients:-$((CLIENTS_PER_SERVER * $#))}" \
        -d"${duration}s" --timeout 1m -s bench/load.lua "$(url "$1")" \
        -- "$mode" "$keys" "$size" "${ports[@]}" >"$dir/$name.out" &
    pids[$name]=$!
}
clients=
duration=$seconds
delay_ms=

# read_result NAME
# Set $requests, $rate, $p50_us, $p99_us, $max_us and $errors from the output of
# a load.
read_result() {
    read -r _ requests rate p50_us p99_us max_us errors \
        < <(grep '^result' "$dir/$1.out") ||
        fail "the load generator printed no result" "$dir/$1.out"
}

# finish_load NAME
# Wait for wrk to exit, and read its result.
finish_load() {
    wait "${pids[$1]}"
    unset "pids[$1]"
    read_result "$1"
}

expect_no_errors() {
    [ "$errors" = 0 ] || fail "$errors requests failed"
}

# run_load get|put|etcd SERVER...
# Run wrk for $seconds, and read its result.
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
    local mode=$2 servers=("${@:3}") before after
    before=$(cpu_time_ns "${servers[@]}") ||
        fail "one of the servers ${servers[*]} is not running"
    "$@"
    if [ "$mode" = put ] && [ "${servers[0]}" != $BASELINE ]; then
        sleep 1 # Include the periodic sync that follows the last request.
    fi
    after=$(cpu_time_ns "${servers[@]}")
    ns_per_request=$(calculate "($after - $before) / $requests")
}

# compare_cpu LABEL TARGET get|put NODE...
# Alternate between the baseline and the nodes, and report the ratio of their
# CPU times.
compare_cpu() {
    local label=$1 target=$2 mode=$3 run baseline_ns
    for ((run = 1; run <= runs; run++)); do
        progress "$label, run $run of $runs"
        measure_cpu run_load "$mode" $BASELINE
        baseline_ns=$ns_per_request
        record_load baseline
        measure_cpu run_load "$mode" "${@:4}"
        record cpu "$ns_per_request / $baseline_ns"
        record_load cpu
    done
    report cpu "$label" '<=' "$target"
    report baseline "  The baseline"
}

# compare_large_cpu LABEL TARGET get|put NODE...
# Do the same as compare_cpu for large values.
compare_large_cpu() {
    local label=$1 target=$2 mode=$3 run baseline_ns
    for ((run = 1; run <= slowruns; run++)); do
        progress "$label, run $run of $slowruns"
        measure_cpu run_large_transfers "$mode" $BASELINE
        baseline_ns=$ns_per_request
        measure_cpu run_large_transfers "$mode" "${@:4}"
        record cpu "$ns_per_request / $baseline_ns"
        record throughput "$mb_per_second"
    done
    report cpu "$label" '<=' "$target"
    report throughput "  Throughput of one client (MB/s)"
}

# measure_gets_until CONDITION NODE...
# Send GETs until the command CONDITION succeeds, and read the result.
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
    compare_cpu "CPU per GET (x baseline)" 1.0 get $STANDALONE
    compare_cpu "CPU per PUT (x baseline)" 1.1 put $STANDALONE
}

row_replicated() {
    start_baseline "$keys" "$size"
    start_cluster "$keys" "$size"
    compare_cpu "CPU per PUT, sum of 3 nodes (x baseline)" 2.8 put 1 2 3
}

# compare_durable NODES ETCD_MEMBERS
# Measure durable PUTs. Both arguments are lists of servers, and the clients are
# spread over each list. $unsynced_p50_us is the latency with -sync second.
# shellcheck disable=SC2086
compare_durable() {
    local servers=$1 members=$2 run append_us etcd_rate
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        build/append "$dir/append" $APPEND_COUNT "$size" >"$dir/append.out"
        read_result append
        record_load append
        append_us=$p50_us

        clients=1 duration=1 run_load put "${servers%% *}"
        record one "($p50_us - $unsynced_p50_us) / $append_us"
        record_load one
        clients=1 duration=1 run_load etcd "${members%% *}"
        record_load etcd_one

        clients=64 run_load etcd $members
        record_load etcd_many
        etcd_rate=$rate
        clients=64 run_load put $servers
        record many "$rate / $etcd_rate"
        record_load many
    done
}

# report_durable DESCRIPTION LATENCY_TARGET ['>=' THROUGHPUT_TARGET]
report_durable() {
    report one "Durable PUT, $1, 1 client (fsyncs added)" '<=' "$2"
    report append "  An append and fsync"
    report etcd_one "  etcd"
    report many "Durable PUTs, $1, 64 clients (x etcd)" "${@:3}"
    report etcd_many "  etcd"
}

# The first sync of a log is slower than the others, so we fill every log first.
row_durable() {
    local fill_keys=5000 unsynced_p50_us
    compile append

    start_standalone $fill_keys "$size"
    clients=1 run_load put $STANDALONE
    unsynced_p50_us=$p50_us
    stop_all
    start_standalone $fill_keys "$size" -sync always
    start_etcd "${ETCD_MEMBERS[0]}"
    compare_durable $STANDALONE "${ETCD_MEMBERS[0]}"
    report_durable "1 node" 4 '>=' 1.5
    stop_all

    start_cluster $fill_keys "$size"
    clients=1 run_load put 1
    unsynced_p50_us=$p50_us
    stop_all
    start_cluster $fill_keys "$size" -sync always
    start_etcd "${ETCD_MEMBERS[@]}"
    compare_durable "1 2 3" "${ETCD_MEMBERS[*]}"
    report_durable "3 nodes" 8
}

row_large() {
    local value_bytes=$((LARGE_VALUE_MB * 1000000))
    start_baseline $LARGE_VALUE_COUNT $value_bytes
    start_standalone 1 "$size"
    start_cluster 1 "$size"
    head -c $value_bytes /dev/zero >"$dir/large-value"
    compare_large_cpu "CPU per 16 MB PUT (x baseline)" 2 put $STANDALONE
    compare_large_cpu "CPU per 16 MB GET (x baseline)" 3 get $STANDALONE
    compare_large_cpu "CPU per 16 MB PUT, 3 nodes (x baseline)" 10 \
        put 1 2 3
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
    local run normal_p99_us
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        start_standalone "$keys" "$size" -partitions 1
        fill $STANDALONE $((keys * 90 / 100)) "$size"
        run_load get $STANDALONE
        normal_p99_us=$p99_us

        fill $STANDALONE $((keys * 20 / 100)) "$size"
        wait_for is_compacting
        measure_gets_until has_finished_compacting $STANDALONE
        record p99 "$p99_us / $normal_p99_us"
        record_load p99

        stop_all
    done
    report p99 "GET p99 during compaction (x normal)" '<=' 2
}

has_evicted_a_node() {
    "${CURL[@]}" "$(url 1)/_cluster_status" | grep -q '"partitions":0,'
}

row_catchup() {
    local run normal_p99_us
    start_cluster "$keys" "$size"
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        run_load get 1 2
        normal_p99_us=$p99_us

        # Empty the logs but keep the node's identity. Otherwise it would join as
        # a new node, and the measurement would include moving etcd.
        stop_process 3
        wait_for has_evicted_a_node
        truncate --size 0 "$dir/n3/"[0-9]*.log
        start_cluster_node 3
        measure_gets_until "has_caught_up 3" 1 2
        record p99 "$p99_us / $normal_p99_us"
        record_load p99
    done
    report p99 "GET p99 while a node catches up (x normal)" '<=' 2
}

has_all_idle_connections() {
    local count
    count=$("${CURL[@]}" "$(url $STANDALONE)/_metrics" |
        sed -n 's/^estoraje_connections //p')
    [ "$count" -ge "$idlers" ]
}

row_idle() {
    local run normal_requests
    start_standalone "$keys" "$size"
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        run_load get $STANDALONE
        normal_requests=$requests

        clients=$idlers duration=$UNTIL_INTERRUPTED \
            delay_ms=$((UNTIL_INTERRUPTED * 1000)) \
            start_load idle get $STANDALONE
        wait_for has_all_idle_connections
        run_load get $STANDALONE
        record rate "$requests / $normal_requests"
        record_load rate
        stop_process idle INT
    done
    report rate "GETs/s with $idlers idle connections (x normal)" '>=' 0.5
}

# measure_with_bystanders get|wait DELAY_MS
# Set $get_rate and $put_rate while $idlers other connections are open. Each of
# those sends a request after DELAY_MS.
measure_with_bystanders() {
    clients=$idlers duration=$UNTIL_INTERRUPTED delay_ms=$2 \
        start_load bystanders "$1" $STANDALONE
    wait_for has_all_idle_connections
    run_load put $STANDALONE
    put_rate=$rate
    run_load get $STANDALONE
    get_rate=$rate
    stop_process bystanders INT
    read_result bystanders
    [ "$requests" = 0 ] || fail "$requests requests did not wait"
    wait_for not has_all_idle_connections
}

row_waiters() {
    local run get_rate put_rate idle_get_rate idle_put_rate
    start_standalone "$keys" "$size"
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        measure_with_bystanders get $((UNTIL_INTERRUPTED * 1000))
        idle_get_rate=$get_rate
        idle_put_rate=$put_rate
        measure_with_bystanders wait 0
        record get "$get_rate / $idle_get_rate"
        record put "$put_rate / $idle_put_rate"
    done
    report get "GETs/s with $idlers waiters (x idle connections)" '>=' 1.0
    report put "PUTs/s with $idlers waiters (x idle connections)" '>=' 1.0
}

# measure_wake LABEL WRITER_PORT WAITER_PORT
# Starting curl would take longer than what we measure, so bash sends the
# requests itself.
measure_wake() {
    local run writer waiter started_at woke_at status
    local headers=$'HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n'
    for ((run = 1; run <= WAKE_COUNT; run++)); do
        "${CURL[@]}" -X DELETE "$(url 1)/signal"
        exec {writer}<>"/dev/tcp/127.0.0.1/$2" {waiter}<>"/dev/tcp/127.0.0.1/$3"
        printf %s "GET /signal?wait=10 $headers" >&"$waiter"
        sleep 0.02 # Let the node begin to wait.
        started_at=$EPOCHREALTIME
        printf %s "PUT /signal $headers" >&"$writer"
        read -r _ status _ <&"$waiter"
        woke_at=$EPOCHREALTIME
        exec {writer}>&- {waiter}>&-
        [ "$status" = 200 ] || fail "a waiter got the status $status"
        record wake "($woke_at - $started_at) * 1000"
    done
    report wake "$1" '<=' 5
}

row_wake() {
    local node port leader follower third outsider
    start_cluster 1 "$size"
    start_node 4 -join "$(url 1)"
    wait_for has_caught_up 4
    wait_for has_caught_up 1
    read -r leader follower third < <("${CURL[@]}" "$(url 1)/_nodes/signal" |
        sed 's/127\.0\.0\.1//g; s/[^0-9]/ /g')
    for node in 1 2 3 4; do
        port=$(client_port $node)
        if ((port != leader && port != follower && port != third)); then
            outsider=$port
        fi
    done
    measure_wake "Waking a waiter on a follower (ms)" "$leader" "$follower"
    measure_wake "Waking a waiter on a non-replica (ms)" "$leader" "$outsider"
}

# print_lateness KEY
# Store a key for one second, and print how much longer it lives.
print_lateness() {
    local started_at=$EPOCHREALTIME
    "${CURL[@]}" -d value -H 'TTL: 1' "$(url 1)/$1" --next --noproxy '*' \
        -H 'If-None-Match: *' "$(url 2)/$1?wait=60"
    calculate "$EPOCHREALTIME - $started_at - 1" | xargs
}

# The keys are written at different fractions of a second.
measure_lateness() {
    local run
    for ((run = 1; run <= LATENESS_COUNT; run++)); do
        print_lateness "late-$run" &
        sleep 0.05
    done | sort -g >"$dir/lateness"
    record earliest "$(head -n 1 "$dir/lateness")"
    record latest "$(tail -n 1 "$dir/lateness")"
    report latest "Latest expiry of $LATENESS_COUNT keys (s after the TTL)" '<=' 2
    report earliest "  Earliest expiry" '>=' 0
}

# has_at_most_keys COUNT
has_at_most_keys() {
    (($("${CURL[@]}" "$(url 1)/_metrics" | sed -n 's/^estoraje_keys //p') <= $1))
}

# The keys must not be due before all are written. We estimate that time from
# the permanent keys, which the GETs read.
row_expiry() {
    local value_bytes=100 started_at fill_seconds due_at
    start_cluster 1 $value_bytes
    measure_lateness

    started_at=$EPOCHREALTIME
    fill 1 "$keys" $value_bytes
    fill_seconds=$(calculate \
        "int(($EPOCHREALTIME - $started_at) * $expirekeys / $keys)")
    due_at=$((EPOCHSECONDS + 2 * fill_seconds + 5))
    truncate --size 0 "$dir"/n[123].log
    DUE_AT=$due_at fill 1 "$expirekeys" $value_bytes
    if ((EPOCHSECONDS >= due_at)); then
        print_line "The keys began to expire before all were written."
    fi

    progress "waiting for $expirekeys keys to expire"
    clients=8 delay_ms=5 measure_gets_until "has_at_most_keys $keys" 1 2
    record get "$max_us / 1e6"
    record evictions "$(grep -ac evicted "$dir/n1.log")"
    record time "$EPOCHREALTIME - $due_at"
    report get "Slowest GET while $expirekeys keys expire (s)" '<=' 0.5
    report evictions "  Views that evict a node" '<=' 0
    report time "  Time until all are gone (s)"
}

# memory_bytes NODE
memory_bytes() {
    awk '$1 == "RssAnon:" { printf "%.0f", $2 * 1024 }' \
        "/proc/${pids[$1]}/status"
}

row_start() {
    local value_bytes=100 warmup_keys=2000 run before after started_at

    # The first few keys allocate memory that does not grow with the key count.
    start_standalone $warmup_keys $value_bytes
    before=$(memory_bytes $STANDALONE)
    fill $STANDALONE "$startkeys" $value_bytes
    after=$(memory_bytes $STANDALONE)
    record memory "($after - $before) / $startkeys"
    report memory "Memory per key with $startkeys keys (bytes)" '<=' 32

    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        stop_process $STANDALONE
        cat "$dir/n$STANDALONE"/*.log >/dev/null # Warm the page cache.
        started_at=$EPOCHREALTIME
        start_node $STANDALONE
        wait_for is_ready $STANDALONE
        record time "$EPOCHREALTIME - $started_at"
    done
    report time "Restart time with $startkeys keys (s)" '<=' 4
}

# measure_failure DESCRIPTION TARGET COMMAND...
# Report the slowest requests on nodes 1 and 2 when COMMAND disables node 3.
measure_failure() {
    local description=$1 target=$2 run
    local clients=8 duration=5 delay_ms=5
    start_cluster "$keys" "$size"
    for ((run = 1; run <= slowruns; run++)); do
        progress "run $run of $slowruns"
        start_load gets get 1
        start_load puts put 2
        sleep 1 # Let the load reach a steady state.
        "${@:3}"

        finish_load gets
        record get "$max_us / 1e6"
        finish_load puts
        record put "$max_us / 1e6"

        if [ -n "${pids[3]-}" ]; then
            stop_process 3 KILL
        fi
        start_cluster_node 3
        wait_for has_caught_up 3
    done
    report get "Slowest GET when $description (s)" '<=' "$target"
    report put "Slowest PUT when $description (s)" '<=' "$target"
}

# pause_process NAME
pause_process() {
    kill -STOP "${pids[$1]}"
}

row_kill() {
    measure_failure "a node is killed" 3 stop_process 3 KILL
}

row_pause() {
    measure_failure "a node is paused" 3 pause_process 3
}

# Time one /_cluster_status on a founder, and update $slowest_status_seconds.
# Succeed if all nodes are ready and no partition is moving.
has_grown() {
    local founder=$((RANDOM % 3 + 1)) elapsed node ready_count
    for ((node = 1; node <= nodes; node++)); do
        kill -0 "${pids[$node]}" || fail "n$node has exited" "$dir/n$node.log"
    done
    elapsed=$("${CURL[@]}" --max-time 60 --write-out '%{time_total}' \
        -o "$dir/status" "$(url $founder)/_cluster_status")
    slowest_status_seconds=$(calculate \
        "$elapsed > $slowest_status_seconds ? $elapsed : $slowest_status_seconds")
    ready_count=$(grep -o '"Ready"' "$dir/status" | wc -l)
    [ "$ready_count" = "$nodes" ] && grep -q '"moving":0,' "$dir/status"
}

# The counts are totals, because a median could hide a wrong response.
row_growth() {
    local run node started_at slowest_status_seconds
    local wrong_count wrong_total=0 failed_total=0
    for ((run = 1; run <= slowruns; run++)); do
        start_cluster $GROWTH_KEYS "$size"
        progress "run $run of $slowruns"
        wrk -t3 -c3 -d${UNTIL_INTERRUPTED}s --timeout 1m -s bench/verify.lua \
            "$(url 1)" -- $GROWTH_KEYS "$size" "$(client_port 1)" \
            "$(client_port 2)" "$(client_port 3)" >"$dir/verify.out" &
        pids[verify]=$!

        started_at=$EPOCHREALTIME
        slowest_status_seconds=0
        for ((node = 4; node <= nodes; node++)); do
            start_node $node -join "$(url 1)"
        done
        wait_for has_grown
        record time "$EPOCHREALTIME - $started_at"
        record status "$slowest_status_seconds"

        kill -INT "${pids[verify]}"
        finish_load verify
        record_load time
        wrong_count=$(sed -n 's/^wrong //p' "$dir/verify.out")
        wrong_total=$((wrong_total + wrong_count))
        failed_total=$((failed_total + errors))
        stop_all
    done
    record wrong $wrong_total
    record failed $failed_total
    report time "Growing from 3 to $nodes nodes at once (s)" '<=' 30
    report status "  Slowest /_cluster_status (s)" '<=' 1
    report wrong "  Wrong responses in all runs" '<=' 0
    report failed "  Failed requests (503, 504) in all runs"
}

# ---- Main program.

clean_up() {
    trap '' INT TERM HUP
    stop_all
    rmdir "$dir"
}

print_heading() {
    local cpu_model memory_gb file_system etcd_version
    cpu_model=$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1)
    memory_gb=$(awk '$1 == "MemTotal:" { printf "%.0f", $2 / 2^20 }' /proc/meminfo)
    file_system=$(df --output=fstype "$dir" | tail -n 1)
    etcd_version=$(etcd --version | sed -n 's/^etcd Version: //p')
    echo "Machine: $(nproc) x ${cpu_model:-$(uname -m)}, $memory_gb GB," \
        "Linux $(uname -r | cut -d - -f 1), $file_system, etcd $etcd_version"
    echo "Settings: $runs runs of $seconds s ($slowruns for the slower rows)," \
        "$keys keys, $size-byte values"
    echo
    print_line '' Median Range Target Req/s 'p50 ms' 'p99 ms'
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
    stop_all
done
