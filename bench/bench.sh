#!/bin/sh
# Measure estoraje with wrk, and print two tables. The first shows what a
# request costs. The second shows how the store copes with other work.
#
# Usage: make bench [SETTING=VALUE...]
#
#   CASES      the functions case_* below to run, as in CASES='requests idle'
#   URL        http://HOST:PORT of a running cluster, or several with spaces
#              between them. The script writes and then deletes keys bench-*.
#   ESTORAJE   the executable to measure
#   DURATION   the seconds per run; longer runs give steadier figures
#   MANY_KEYS  the keys of the large cases; ten million add minutes to each
#
# The script needs Linux, ports 21000 to 21199, 2 GB of disk and about three
# minutes. wrk shares the CPUs with the servers, so the CPU time per request,
# summed over all servers, says more than the rate. wrk's percentiles include
# the requests that a client would have sent while it was kept waiting.
#
# `make bench CASES=disk` prints a third table instead, which disk.sh explains.
# It measures joining, compaction, a restart and a flood of writes on slow disks.
# That needs root, 5 GB of disk and about five minutes. Its parts are the cases
# disk_join, disk_compaction, disk_restart and disk_flood.
#
#   DISK_RATE      the MB/s of each disk, for reads and writes together
#   DISK_FLUSH_MS  the time that a disk takes for a flush
#   DISK_MIB       the live data; at least 128
#   FLOOD_KIB      the size of the values in the flood
#
# `make soak` is the long run with checked clients. soak.sh describes it.
set -eu
export LC_ALL=C
cd "$(dirname "$0")/.."

ALL='requests durable idle growth catchup compaction listing expiry restart'
: "${CASES:=$ALL}" "${URL:=}" "${ESTORAJE:=./estoraje}" "${DURATION:=1}"
: "${MANY_KEYS:=1000000}" "${DISK_MIB:=640}" "${FLOOD_KIB:=1024}"
: "${PORT:=21000}"
export DISK_RATE="${DISK_RATE:-60}" DISK_FLUSH_MS="${DISK_FLUSH_MS:-2}"
dir=
. bench/tools.sh
. bench/disk.sh

use_small_values() {
    keys=10000
    value_bytes=1024
}

# ---- The first table.

print_heading() {
    printf '%s\n%-36s %10s %7s %7s %8s\n' \
        '64 connections, 1 KiB values, medians of three runs' \
        '' requests/s 'p50 ms' 'p99 ms' 'CPU us'
}

# print_rows LABEL [MODE_PREFIX]
print_rows() {
    for method in GET PUT; do
        three_times run "${2-}$method" 64
        cpu=$(printf %.1f "$(median 4)")
        [ -z "$URL" ] || cpu=-
        printf '%-32s %s %10.0f %7.2f %7.2f %8s\n' "$1" $method \
            "$(median 1)" "$(median 2)" "$(median 3)" "$cpu"
    done
}

case_requests() {
    print_heading
    for nodes in '1 node' '3 nodes'; do
        for sync in second always; do
            stop_all
            start_estoraje "${nodes% *}" $sync
            fill fill
            print_rows "estoraje, $nodes, -sync $sync"
            check
        done
        stop_all
        start_etcd "${nodes% *}"
        fill etcd_fill
        print_rows "etcd, $nodes, HTTP gateway" etcd_
    done
    echo
}

measure_url() {
    urls=$(echo "$URL" | sed -E 's,/( |$),\1,g')
    first=${urls%% *}
    http "$first/_ready" >/dev/null || fail "$first is not ready"
    all_keys="$first/bench-[00000001-$keys]"
    trap 'clean_up; http -Z -X DELETE "$all_keys" 2>/dev/null || true' EXIT
    print_heading
    fill fill
    print_rows "$first"
    check
}

# ---- The second table.

# report LABEL VALUE UNIT [REFERENCE WHAT_THE_REFERENCE_IS]
report() {
    printf '%-50s %9.2f %s' "$1" "$2" "$3"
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
        append=$(median 1)
        urls=$(url 1)
        three_times run PUT 1
        report "Mean of one client's durable PUTs, $nodes" \
            "$(calculate "1000 / $(median 1)")" ms "$append" 'a synced append'
        stop_all
    done
}

# load.lua fails if a client in the crowd gets a response or is disconnected.
case_idle() {
    start_estoraje 1 second
    fill fill
    three_times run GET 64
    normal=$(median 1)
    for mode in idle waiting; do
        wait_for metric_is clients -lt 10
        launch_wrk crowd $mode 1000 $TIMEOUT
        wait_for metric_is clients -ge 1000
        three_times run GET 64
        finish crowd INT
        report "GETs with 1000 $mode clients" "$(median 1)" /s "$normal" normal
    done
}

# Twelve clients of the first three nodes read, write and check all the time.
case_growth() {
    limit=$(awk '$2 == "NODES_MAX" { print $3 }' ring.h)
    start_estoraje 3 always
    fill fill
    launch_wrk wrk check 12 $TIMEOUT 12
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
    launch_wrk wrk GET 64 $TIMEOUT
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

# Deleting 512 MiB of large values makes all logs due for compaction at once.
# The measurement ends when half of that space has come back.
case_compaction() {
    use_many_keys
    start_estoraje 1 second
    head -c 256K /dev/zero >"$dir/large"
    http -H Expect: -T "$dir/large" "$urls/large-[1-2048]" || fail 'PUT failed'
    sync --file-system "$dir"
    measure_normal
    goal=$(($(metric log_bytes) - 256 * 1024 * 1024))
    http -X DELETE "$urls/large-[1-2048]" || fail 'DELETE failed'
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
case_expiry() {
    use_many_keys
    start_estoraje 1 second
    measure_normal
    goal=$(metric live_bytes)
    export EXPIRES_AT=$(($(date +%s) + 2 * fill_seconds + 4))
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
    report "Restart with $keys keys (set MANY_KEYS for more)" "$seconds" s
    report "  Memory per key of 14 bytes" "$((kib * 1024 / keys))" bytes
    check
}

# ---- Check the settings, and run the cases.

for setting in "DURATION=$DURATION" "MANY_KEYS=$MANY_KEYS" "PORT=$PORT"; do
    expr "$setting" : '[A-Z_]*=[1-9][0-9]*$' >/dev/null ||
        fail "$setting is not a positive whole number"
done
TIMEOUT=600 # We give up on a step after so many seconds.

files=1024
for case_name in $CASES; do
    command -v "case_$case_name" >/dev/null ||
        fail "there is no case $case_name; choose from: $ALL disk"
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
