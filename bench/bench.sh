#!/bin/sh
# Measure estoraje with wrk. README.md explains the three tables.
#
# Usage: make bench [SETTING=VALUE...]
#
#   CASES      the table: requests (the default), work or disk. Any function
#              case_* can also run alone, as in CASES='idle restart'.
#   URL        http://HOST:PORT of a running cluster, or several with spaces
#              between them. The script writes and then deletes keys bench-*.
#   ESTORAJE   the executable to measure
#   DURATION   the seconds per run; longer runs give steadier figures
#   MANY_KEYS  the keys of the large cases in the second table
#   PORT       the first of the 200 ports that the servers may use
#
# These settings are for CASES=disk, whose parts are in disk.sh.
#
#   DISK_RATE      the MB/s of each disk, for reads and writes together
#   DISK_FLUSH_MS  the time that a disk takes for a flush
#   DISK_MIB       the live data; at least 128
#   FLOOD_KIB      the size of the values in the flood
set -eu
export LC_ALL=C
cd "$(dirname "$0")/.."

WORK='durable idle growth catchup compaction listing expiry restart'
: "${CASES:=requests}" "${URL:=}" "${ESTORAJE:=./estoraje}" "${DURATION:=2}"
: "${MANY_KEYS:=1000000}" "${DISK_MIB:=640}" "${FLOOD_KIB:=1024}"
: "${PORT:=21000}"
export DISK_RATE="${DISK_RATE:-60}" DISK_FLUSH_MS="${DISK_FLUSH_MS:-2}"
dir=
. bench/tools.sh
. bench/disk.sh

use_small_values() {
    keys=5000
    value_bytes=1024
}

# ---- The first table: what a request costs.
#
# A machine's speed drifts, so five runs in a row could all be lucky. Each round
# therefore starts every store afresh, and runs each workload on it once.

ROUNDS=5
COLD_KEYS=50000
PAGE_BYTES=4096

# record WORKLOAD: Keep the figures of the last run for the table.
record() { echo "$1|$store|$rate|$p99|$cpu" >>"$dir/results"; }

# measure_get_and_put SIZE [MODE_PREFIX]
measure_get_and_put() {
    fill "${2-}fill"
    for method in GET PUT; do
        run "${2-}$method" 64
        record "$method, $1"
    done
}

# A fast disk would bring all keys back into the cache within the run, so we
# drop them again and again. A cold GET reads at least a page from the disk.
measure_cold_get() {
    drop_logs
    read_before=$(bytes_read)
    run GET 64 keep_logs_cold
    per_request=$((($(bytes_read) - read_before) / requests))
    [ $per_request -ge $PAGE_BYTES ] || rate=cached
    record 'GET, 1 KiB, cold cache'
}

keep_logs_cold() {
    while [ -d "/proc/$(cat "$dir/wrk.pid")" ]; do
        drop_logs
        sleep 0.05
    done
}

# measure_delete [MODE_PREFIX]: Each request deletes another key. If the keys
# run out, load.lua reports no requests, and we try again with twice as many.
measure_delete() {
    run "${1-}DELETE" 64
    while [ "$requests" = 0 ]; do
        keys=$((2 * keys))
        fill "${1-}fill"
        run "${1-}DELETE" 64
    done
    record 'DELETE, 1 KiB'
}

# begin_store NAME
begin_store() {
    store=$1
    echo "Round $round of $ROUNDS: $store" >&2
    stop_all
    use_small_values
}

# measure_estoraje 'N nodes' SYNC
# The cold GETs and the DELETEs share their keys. A DELETE is seldom twice as
# fast as a PUT, so the PUTs tell us how many keys will last for a run.
measure_estoraje() {
    begin_store "estoraje, $1, -sync $2"
    start_estoraje "${1% *}" "$2"
    if [ "$2" = second ]; then
        fill fill
        run PUT 64
        record 'PUT, 1 KiB'
    else
        measure_get_and_put '1 KiB'
        keys=$((2 * requests > COLD_KEYS ? 2 * requests : COLD_KEYS))
        fill fill
        [ "$round" != 1 ] || check
        measure_cold_get
        measure_delete
        keys=64
        value_bytes=$MIB
        measure_get_and_put '1 MiB'
    fi

    # A shorter chain would have been faster, without any error for a client.
    [ "$(count_removals)" = 0 ] || fail "a node was removed from $store"
}

# measure_etcd 'N members'
measure_etcd() {
    begin_store "etcd, $1"
    start_etcd "${1% *}"
    measure_get_and_put '1 KiB' etcd_
    keys=$((2 * requests))
    fill etcd_fill
    measure_delete etcd_
}

# print_cell COLUMN: Print the median and the range of a column of "row".
print_cell() {
    cut -d '|' -f "$1" "$dir/row" | sort -g | awk '
        function short(x) { return sprintf(x < 99.95 ? "%.1f" : "%.0f", x) }
        { sorted[NR] = $1 }
        END { printf " %6s %-15s", short(sorted[(NR + 1) / 2]),
                  "(" short(sorted[1]) "-" short(sorted[NR]) ")" }'
}

print_row() {
    grep -F "$workload|$store|" "$dir/results" >"$dir/row" || return 0
    printf '  %-31s' "$store"
    if grep -q '|cached|' "$dir/row"; then
        echo ' not measured, because too few reads came from a disk'
        return
    fi
    print_cell 3
    print_cell 4
    [ -n "$URL" ] || print_cell 5
    echo
}

# distinct COLUMN: Print a column's values in the order of their first use.
distinct() { cut -d '|' -f "$1" "$dir/results" | awk '!seen[$0]++'; }

print_results() {
    echo "Median (min-max) of $ROUNDS rounds, with runs of $DURATION s" \
        'and 64 connections'
    cpu_heading='CPU us/request'
    [ -z "$URL" ] || cpu_heading=
    printf '%36s%-25s%-23s%s\n' '' requests/s 'p99 ms' "$cpu_heading"
    distinct 1 | while read -r workload; do
        echo "$workload"
        distinct 2 | while read -r store; do print_row; done
    done
}

case_requests() {
    for round in $(seq $ROUNDS); do
        measure_estoraje '1 node' always
        measure_estoraje '1 node' second
        measure_etcd '1 member'
        measure_estoraje '3 nodes' always
        measure_estoraje '3 nodes' second
        measure_etcd '3 members'
    done
    print_results | sed 's/ *$//'
}

measure_url() {
    urls=$(echo "$URL" | sed -E 's,/( |$),\1,g')
    first=${urls%% *}
    http "$first/_ready" >/dev/null || fail "$first is not ready"
    all_keys="$first/bench-[00000001-$keys]"
    trap 'clean_up; http -Z -X DELETE "$all_keys" 2>/dev/null || true' EXIT
    for round in $(seq $ROUNDS); do
        begin_store "$first"
        measure_get_and_put '1 KiB'
    done
    check
    print_results | sed 's/ *$//'
}

# ---- The second table: how the store copes with other work.

# three_times COMMAND...: Set $median from the numbers that the command prints.
three_times() {
    for _ in 1 2 3; do "$@"; done >"$dir/runs"
    median=$(sort -g "$dir/runs" | sed -n 2p)
}

# print_rate MODE CONNECTIONS
print_rate() {
    run "$@"
    echo "$rate"
}

# report LABEL VALUE UNIT [REFERENCE WHAT_THE_REFERENCE_IS]
report() {
    printf '%-52s %9.2f %s' "$1" "$2" "$3"
    [ $# = 3 ] || printf ', %.2f times %s' "$(calculate "$2 / $4")" "$5"
    echo
}

# The seconds that 1,000 appends take are the milliseconds that one takes.
time_appends() {
    timed dd if=/dev/zero of="$dir/dd" bs=1K count=1000 oflag=dsync status=none
    echo "$seconds"
}

case_durable() {
    for nodes in '1 node' '3 nodes'; do
        start_estoraje "${nodes% *}" always
        three_times time_appends
        append=$median
        urls=$(url 1)
        three_times print_rate PUT 1
        report "Mean of one client's durable PUTs, $nodes" \
            "$(calculate "1000 / $median")" ms "$append" 'a synced append'
        stop_all
    done
}

# load.lua fails if a client in the crowd gets a response or is disconnected.
case_idle() {
    start_estoraje 1 second
    fill fill
    three_times print_rate GET 64
    normal=$median
    for mode in idle waiting; do
        wait_for metric_is clients -lt 10
        launch_wrk crowd $mode 1000 "$TIMEOUT"
        wait_for metric_is clients -ge 1000
        three_times print_rate GET 64
        finish crowd INT
        report "GETs with 1000 $mode clients" "$median" /s "$normal" normal
    done
}

# Twelve clients of the first three nodes read, write and check all the time.
case_growth() {
    limit=$(awk '$2 == "NODES_MAX" { print $3 }' ring.h)
    start_estoraje 3 always
    fill fill
    launch_wrk wrk check 12 "$TIMEOUT" 12
    wait_for metric_is clients -ge 4
    timed grow 4 "$limit"
    finish_wrk wrk INT
    check
    report "Growing from 3 nodes to $limit under load" "$seconds" s
    report "  The slowest of $requests requests; none failed" "$slowest" ms
}

# Give node 1 a directory with MANY_KEYS small values, which is made only once.
use_many_keys() {
    keys=$MANY_KEYS
    value_bytes=100
    if [ ! -d "$dir/many" ]; then
        echo "Writing $keys keys" >&2
        start_estoraje 1 second
        timed fill fill
        fill_seconds=${seconds%.*}
        finish server1 TERM
        mv "$dir/server1" "$dir/many"
    fi
    cp -R "$dir/many" "$dir/server1"
    sync --file-system "$dir"
}

# get_during COMMAND...: Send GETs for as long as COMMAND runs, and set $p99.
get_during() {
    launch_wrk wrk GET 64 "$TIMEOUT"
    wait_for metric_is clients -ge 32
    timed "$@"
    finish_wrk wrk INT
}

# Watching a node takes CPU time, so the normal p99 is measured while we watch.
measure_normal() {
    goal=$(($(metric responses_2xx_total) + DURATION * 150000))
    get_during wait_for metric_is responses_2xx_total -ge $goal
    normal=$p99
}

# report_p99_during ACTIVITY COMMAND...
report_p99_during() {
    activity=$1
    shift
    get_during "$@"
    report "GET p99 during ${seconds%??} s of $activity, $keys keys" "$p99" ms \
        "$normal" normal
    check
}

# Node 1 founds a cluster with its data. Node 3 later copies all partitions.
case_catchup() {
    use_many_keys
    start_etcd 1
    flags="-etcd $urls"
    launch_node 1
    await_servers 1 1 /_cluster_status
    grow 2 2
    measure_normal
    report_p99_during catch-up grow 3 3
}

# A log is compacted when half of it is garbage. So we write large values that
# take more space than the small ones, and delete them. The measurement ends
# when half of that space has come back.
case_compaction() {
    use_many_keys
    start_estoraje 1 second
    garbage_mib=$((256 + 3 * $(metric log_bytes) / 2 / MIB))
    large_keys="$urls/large-[1-$((4 * garbage_mib))]"
    head -c 256K /dev/zero >"$dir/large"
    http -H Expect: -T "$dir/large" "$large_keys" || fail 'PUT failed'
    sync --file-system "$dir"
    measure_normal
    goal=$(($(metric log_bytes) - garbage_mib * MIB / 2))
    http -X DELETE "$large_keys" || fail 'DELETE failed'
    metric_is log_bytes -ge $goal || fail 'compaction was too quick to measure'
    report_p99_during compaction wait_for metric_is log_bytes -lt $goal
}

list_keys() {
    listed=$(http "$urls/?list" "$urls/?list" "$urls/?list" | wc -l)
    [ "$listed" = $((3 * keys)) ] || fail "three listings had $listed keys"
}

case_listing() {
    use_many_keys
    start_estoraje 1 second
    measure_normal
    report_p99_during listing list_keys
}

# As many keys again expire in the same second, after all have been written.
# We allow three times as long for writing them as the first keys took.
case_expiry() {
    use_many_keys
    start_estoraje 1 second
    measure_normal
    goal=$(metric live_bytes)
    export EXPIRES_AT=$(($(date +%s) + 3 * fill_seconds + 5))
    fill fill_expiring
    all_bytes=$(metric live_bytes)
    [ "$(date +%s)" -lt $EXPIRES_AT ] || fail 'the keys expired too soon'
    wait_for metric_is live_bytes -lt "$all_bytes"
    report_p99_during expiry wait_for metric_is live_bytes -le "$goal"
}

# The logs are in the page cache when the node starts.
case_restart() {
    use_many_keys
    timed start_estoraje 1 second
    kib=$(awk '/^VmRSS/ { print $2 }' "/proc/$(cat "$dir/server1.pid")/status")
    report "Restart with $keys keys" "$seconds" s
    report "  Memory per key of 14 bytes" "$((kib * 1024 / keys))" bytes
    check
}

# ---- Check the settings, and run the cases.

for setting in "DURATION=$DURATION" "MANY_KEYS=$MANY_KEYS" "PORT=$PORT"; do
    expr "$setting" : '[A-Z_]*=[1-9][0-9]*$' >/dev/null ||
        fail "$setting is not a positive whole number"
done

# We give up on a step after so many seconds.
TIMEOUT=$((600 + MANY_KEYS / 5000))

CASES=$(echo "$CASES" | sed "s/\bwork\b/$WORK/")
files=1024
for case_name in $CASES; do
    command -v "case_$case_name" >/dev/null ||
        fail "there is no case $case_name; try requests, work or disk"
    [ "$case_name" != idle ] || files=2048
done
# shellcheck disable=SC3045 # Every sh on Linux has ulimit -n.
ulimit -n $files 2>/dev/null ||
    fail "the limit on open files is $(ulimit -Hn); raise it to $files"
[ -n "$URL" ] || check_ports

# The files are in build/ because /tmp may be in memory, where a sync is free.
mkdir -p build
dir=$(mktemp -d build/bench.XXXXXX)
trap clean_up EXIT
trap 'exit 1' HUP INT PIPE TERM

echo "$(nproc) CPUs ($(grep -Po -m 1 'model name\s*: \K.*' /proc/cpuinfo))," \
    "$(awk '/^MemTotal/ { printf "%.0f", $2 / 2^20 }' /proc/meminfo) GiB," \
    "$(uname -srm), $(df --output=fstype "$dir" | tail -n 1)"
if [ -n "$URL" ]; then
    use_small_values
    measure_url
    exit
fi
for case_name in $CASES; do
    use_small_values
    "case_$case_name"
    stop_all
done
