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
#   KEYS, MANY_KEYS, MOST_KEYS, NODES   the sizes of the cases
#
# The script needs Linux, ports 21000 to 21199, and 2 GB of disk and of memory.
# It takes about three minutes, and then two more to write ten million keys for
# the last case.
#
# wrk shares the CPUs with the servers, so the CPU time per request, summed over
# all servers, says more than the rate. wrk's percentiles include the requests
# that a client would have sent while it was kept waiting.
set -eu
export LC_ALL=C
cd "$(dirname "$0")/.."

ALL='requests durable catchup compaction listing expiry idle growth restart'
NODES_MAX=$(awk '$2 == "NODES_MAX" { print $3 }' ring.h)
: "${CASES:=$ALL}" "${URL:=}" "${ESTORAJE:=./estoraje}" "${DURATION:=1}"
: "${KEYS:=10000}" "${MANY_KEYS:=1000000}" "${MOST_KEYS:=10000000}"
: "${NODES:=$((NODES_MAX < 24 ? NODES_MAX : 24))}"

. bench/tools.sh

# ---- The first table.

print_heading() {
    printf '\n%s\n\n%-36s %10s %7s %7s %8s\n' \
        '64 connections, 1 KiB values, medians of three runs' \
        '' requests/s 'p50 ms' 'p99 ms' 'CPU us'
}

# print_rows LABEL [MODE_PREFIX]
print_rows() {
    for method in get put; do
        three_times run "${2-}$method" 64
        cpu=$(printf %.1f "$(median 4)")
        [ -z "$URL" ] || cpu=-
        printf '%-32s %s %10.0f %7.2f %7.2f %8s\n' "$1" \
            "$(echo $method | tr getpu GETPU)" \
            "$(median 1)" "$(median 2)" "$(median 3)" "$cpu"
    done
}

case_requests() {
    print_heading
    launch server0 build/baseline 21000 "$dir" "$keys"
    urls=$(url 0)
    wait_for responds "$urls"
    print_rows 'baseline, which never syncs'
    stop_all

    for nodes in '1 node' '3 nodes'; do
        for sync in second always; do
            start_estoraje "${nodes% *}" $sync
            fill fill
            print_rows "estoraje, $nodes, -sync $sync"
            check
            stop_all
        done
        start_etcd "${nodes% *}"
        fill etcd_fill
        print_rows "etcd, $nodes, HTTP gateway" etcd_
        stop_all
    done
}

delete_keys() {
    for pattern in "[00000001-$keys]" 'check-[0-11]-[0-99]'; do
        http --parallel -X DELETE "${urls%% *}/bench-$pattern" || true
    done >/dev/null 2>&1
}

case_url() {
    urls=$(echo "$URL" | sed -E 's,/( |$),\1,g')
    responds "${urls%% *}/_ready" || fail "$URL is not ready"
    trap 'stop_all; rm -rf "$dir"; delete_keys' EXIT
    print_heading
    fill fill
    print_rows "${urls%% *}"
    check
}

# ---- The second table.

# report LABEL VALUE UNIT [REFERENCE WHAT_THE_REFERENCE_IS]
report() {
    [ -n "${has_reported-}" ] || echo
    has_reported=yes
    printf '%-48s %8.2f %s' "$1" "$2" "$3"
    [ $# = 3 ] || printf ', %.2f times %s' "$(calculate "$2 / ($4)")" "$5"
    echo
}

# Print the mean time of an append and a sync in milliseconds.
time_append() {
    started_at=$(now)
    dd if=/dev/zero of="$dir/appended" bs=1K count=1000 oflag=dsync status=none
    since "$started_at"
    rm "$dir/appended"
}

case_durable() {
    for nodes in '1 node' '3 nodes'; do
        start_estoraje "${nodes% *}" always
        urls=$(url 1)
        three_times time_append
        append=$(median 1)
        three_times run put 1
        mean=$(calculate "1000 / $(median 1)")
        report "Mean of one client's durable PUTs, $nodes" "$mean" ms \
            "$append" 'an append and sync'
        stop_all
    done
}

# Give node 1 a directory with MANY_KEYS small values, which is made only once.
use_many_keys() {
    keys=$MANY_KEYS
    value_bytes=100
    if [ ! -d "$dir/many" ]; then
        start_estoraje 1 second
        started_at=$(now)
        fill fill
        fill_seconds=$(since "$started_at")
        finish server1 TERM
        mv "$dir/server1" "$dir/many"
    fi
    cp -R "$dir/many" "$dir/server1"
    sync --file-system "$dir"
}

# get_during COMMAND...: Send GETs for as long as COMMAND runs.
get_during() {
    launch_wrk wrk get 64 $TIMEOUT
    wait_for metric_is clients -ge 32
    started_at=$(now)
    "$@"
    seconds=$(printf %.1f "$(since "$started_at")")
    finish_wrk wrk INT
}

# Watching a node takes CPU time, so the normal p99 is measured while we watch.
watch_node() {
    for _ in $(seq $((DURATION * 20))); do
        metric clients >/dev/null
        sleep 0.1
    done
}

measure_normal() {
    get_during watch_node
    normal=$p99
}

report_p99() {
    report "GET p99 during $seconds s of $1" "$p99" ms "$normal" normal
}

# A third node starts with an empty directory and copies all partitions.
case_catchup() {
    use_many_keys
    start_etcd 1
    launch_node 1 -etcd "$(url $ETCD)"
    wait_for has_settled 1
    grow 2 2 always
    measure_normal
    get_during grow 3 3 always
    report_p99 'catch-up, 3 nodes'
    check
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
    get_during wait_for metric_is log_bytes -lt $goal
    report_p99 compaction
    check
}

list_three_times() {
    for _ in 1 2 3; do
        listed=$(http "$urls/?list" | wc -l)
        [ "$listed" = "$keys" ] || fail "$listed of $keys keys were listed"
    done
}

case_listing() {
    use_many_keys
    start_estoraje 1 second
    measure_normal
    get_during list_three_times
    report_p99 "listing $keys keys"
}

# As many keys again expire in the same second, after all have been written.
case_expiry() {
    use_many_keys
    start_estoraje 1 second
    measure_normal
    permanent_bytes=$(metric live_bytes)
    EXPIRES_AT=$(printf %.0f "$(calculate "$(now) + 2 * $fill_seconds + 2")")
    export EXPIRES_AT
    fill fill_expiring
    all_bytes=$(metric live_bytes)
    [ "$(date +%s)" -lt "$EXPIRES_AT" ] || fail 'the keys expired too soon'
    wait_for metric_is live_bytes -lt "$all_bytes"
    get_during wait_for metric_is live_bytes -le "$permanent_bytes"
    report_p99 "expiring $keys keys"
    check
}

# load.lua fails if a client in the crowd gets a response or is disconnected.
case_idle() {
    start_estoraje 1 second
    fill fill
    three_times run get 64
    normal=$(median 1)
    for mode in idle waiting; do
        wait_for metric_is clients -lt 10
        launch_wrk crowd $mode 1000 $TIMEOUT
        wait_for metric_is clients -ge 1000
        three_times run get 64
        finish crowd INT
        report "GETs with 1000 $mode clients" \
            "$(calculate "$(median 1) / 1000")" k/s "$normal / 1000" normal
    done
}

# Twelve clients of the first three nodes read, write and check all the time.
case_growth() {
    start_estoraje 3 always
    fill fill
    launch_wrk wrk check 12 $TIMEOUT 12
    wait_for metric_is clients -ge 4
    started_at=$(now)
    grow 4 "$NODES" always
    seconds=$(since "$started_at")
    finish_wrk wrk INT
    check
    report "Growing from 3 nodes to $NODES under load" "$seconds" s
    report "  The slowest of $requests requests; none failed" "$slowest" ms
}

# The logs are in the page cache when the node restarts.
case_restart() {
    keys=$MOST_KEYS
    value_bytes=16
    start_estoraje 1 second
    fill fill
    kib=$(awk '/^VmRSS/ { print $2 }' "/proc/$(cat "$dir/server1.pid")/status")
    report "Memory per key, $keys keys of 14 bytes" \
        "$(calculate "$kib * 1024 / $keys")" bytes
    finish server1 TERM
    started_at=$(now)
    start_estoraje 1 second
    report "Restart with $keys keys" "$(since "$started_at")" s
    check
}

# ---- Run the cases.

[ -z "$URL" ] || CASES=url
for case_name in $CASES; do
    command -v "case_$case_name" >/dev/null || fail "the cases are: $ALL"
done
# shellcheck disable=SC3045 # Every sh on Linux has ulimit -n.
ulimit -n 4096

echo "$(nproc) CPUs ($(grep -Po -m 1 'model name\s*: \K.*' /proc/cpuinfo))," \
    "$(awk '/^MemTotal/ { printf "%.0f", $2 / 2^20 }' /proc/meminfo) GiB," \
    "$(uname -srm), $(df --output=fstype "$dir" | tail -n 1)"
for case_name in $CASES; do
    keys=$KEYS
    value_bytes=1024
    "case_$case_name"
    stop_all
done
