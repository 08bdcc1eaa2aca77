#!/bin/sh
# Measure estoraje with wrk, and print a table in Markdown. README.md in this
# directory explains the method. If gnuplot is installed, draw build/pause.svg too.
#
# Usage: make bench [SETTING=VALUE...]
#
#   CASES     the functions case_* to run; 'requests large pause sustained'
#   ESTORAJE  the executable to measure
#   STORES    the stores in the cases "requests", "large" and "keys"; 'estoraje etcd'
#   ROUNDS    how often each figure is measured; 3
#   DURATION  the seconds per run; 4. The sustained run takes 8 times as long
#   KEYS      how many keys the case "keys" stores; 1000000
#   PORT      the servers use the 30 ports after this one; 21000
#   DIR       where the servers keep their data. The default is build/, because
#             /tmp may be in memory, where a sync is free.
set -eu
export LC_ALL=C
cd "$(dirname "$0")/.."

: "${CASES:=requests large pause sustained}" "${ESTORAJE:=./estoraje}" "${ROUNDS:=3}"
: "${DURATION:=4}" "${PORT:=21000}" "${DIR:=build}"
: "${STORES:=estoraje etcd}" "${KEYS:=1000000}"
TIMEOUT=600 # We give up on a step after so many seconds.
KIB=1024
MIB=1048576
dir=
. bench/tools.sh

# ---- Results.

# begin COLUMN: The next figures belong to this store.
begin() {
    column=$1
    echo "Round $round of $ROUNDS: $column" >&2
    stop_all
}

# report NAME FIGURE: Print a figure, but leave it out of the table.
report() { printf '    %s: %g\n' "$1" "$2" >&2; }

# record ROW FIGURE [INTERFACE]: A figure of etcd always names its interface.
record() {
    case $column in
    etcd*) interface=${3:-gateway} ;;
    *) interface= ;;
    esac
    report "$1" "$2"
    echo "$1|$column|$2|$interface" >>"$dir/results"
}

# recorded ROW COLUMN: Print the latest such figure.
recorded() { grep -F "$1|$2|" "$dir/results" | tail -n 1 | cut -d '|' -f 3; }

# distinct FIELD: Print a field's values in the order of their first use.
distinct() { cut -d '|' -f "$1" "$dir/results" | awk '!seen[$0]++'; }

# Print the median and the range of the figures in the input, with three digits.
print_cell() {
    sort -g -t '|' -k 3 | awk -F '|' '
        function short(x) { return sprintf("%.3g", x) + 0 }
        { sorted[NR] = $3; interface = $4 }
        END {
            if (NR > 0) printf " %s", short(sorted[int((NR + 1) / 2)])
            if (NR > 1) printf " (%s–%s)", short(sorted[1]), short(sorted[NR])
            if (interface) printf ", %s", interface
            printf " |"
        }'
}

print_table() {
    printf '\n| Median (range) |'
    distinct 2 | sed 's/.*/ & |/' | tr -d '\n'
    printf '\n| --- |%s\n' "$(distinct 2 | sed 's/.*/ ---: |/' | tr -d '\n')"
    distinct 1 | while read -r row; do
        printf '| %s |' "$row"
        distinct 2 | while read -r heading; do
            grep -F "$row|$heading|" "$dir/results" | print_cell
        done
        echo
    done
}

# ---- What a request costs.

# measure_stores WORKLOAD: Call STORE_WORKLOAD for one server, and for three.
measure_stores() {
    for size in '1 node' '3 nodes'; do
        for store in $STORES; do
            begin "$(echo "$store, $size" | sed /etcd/s/node/member/)"
            "${store}_$1" "${size% *}"
        done
    done
}

estoraje_requests() {
    start_estoraje "$1"
    fill 5000 $KIB
    measure 'Reads/s' read 60
    measure 'Writes/s' write 60
    measure 'Writes/s, one client' write 1
    check
}

etcd_requests() {
    start_etcd "$1"
    fill 1 $KIB etcd_
    measure_grpc 'Reads/s' read 60
    measure_grpc 'Writes/s' write 60
    measure_grpc 'Writes/s, one client' write 1
}

estoraje_large() {
    start_estoraje "$1"
    fill 64 $MIB
    measure '1 MiB: reads/s' read 6
    measure '1 MiB: writes/s' write 6
    check
}

etcd_large() {
    start_etcd "$1"
    fill 1 $MIB etcd_
    measure_grpc '1 MiB: reads/s' read 6
    measure_grpc '1 MiB: writes/s' write 6
}

case_requests() { measure_stores requests; }
case_large() { measure_stores large; }

# ---- What a client notices when one server of three fails.

SUCCESS='< HTTP/1.1 200' # curl logs this, after the time of day.

count_writes() { grep -c "$SUCCESS" "$dir/client.out"; }
has_more_writes() { [ "$(count_writes)" -gt "$1" ]; }

# list_writes N: Print the start and the end of each write, in seconds after the
# end of the Nth. A write starts when the previous one has succeeded.
list_writes() {
    grep "$SUCCESS" "$dir/client.out" | awk -F '[: ]' -v n="$1" '
        { at[NR] = 3600 * $1 + 60 * $2 + $3 }
        at[NR] < at[1] { at[NR] += 86400 } # Midnight has passed.
        END { for (i = 2; i <= NR; i++) print at[i - 1] - at[n], at[i] - at[n] }'
}

# measure_pause 'STATE SIGNAL' VICTIM URL
# A client of another server sends one write after the other, and we record its
# longest wait for a success. It abandons a write after a quarter of a second.
# Otherwise, a write that went to etcd's old leader would wait for seven seconds.
measure_pause() {
    state=${1% *}
    signal=${1#* }
    launch client stdbuf -eL curl -q --silent --verbose --trace-time --noproxy '*' \
        --max-time 0.25 -o /dev/null -d '{"key":"a2V5","value":"dmFsdWU="}' \
        "$3#[1-100000000]"
    wait_for has_more_writes 0
    sleep 0.5

    writes_before=$(count_writes)
    kill -s "$signal" "$(pid "server$2")"
    [ "$signal" != KILL ] || rm "$dir/server$2.pid"
    sleep 2
    wait_for has_more_writes "$(count_writes)"

    writes=$dir/${column%,*}.$state.$round
    list_writes "$writes_before" >"$writes"
    record "Longest pause in ms, one node $state" \
        "$(awk '$2 > 0 { print 1000 * ($2 - $1) }' "$writes" | sort -g | tail -n 1)"
}

case_pause() {
    for fault in 'killed KILL' 'frozen STOP'; do
        begin 'estoraje, 3 nodes'
        start_estoraje 3
        measure_pause "$fault" 3 "$(url 1)/key"

        begin 'etcd, 3 members'
        start_etcd 3
        measure_pause "$fault" "$leader" "$(url $((leader == 25 ? 26 : 25)))/v3/kv/put"
    done
}

# For each store, the chart shows the round whose pause is the table's median.
draw_pause() {
    for store in estoraje etcd; do
        median_round=$(grep "killed|$store" "$dir/results" | nl | sort -g -t '|' -k 3 |
            awk -v middle=$(((ROUNDS + 1) / 2)) 'NR == middle { print $1 }')
        cp "$dir/$store.killed.$median_round" "$dir/$store.writes"
    done
    mkdir -p build
    (cd "$dir" && gnuplot --default-settings) <bench/pause.gp >build/pause.svg
    echo 'The chart of the pauses is in build/pause.svg.' >&2
}

# ---- A longer run, beside repair and compaction.

keys_of_node3() { http "$(url 3)/_metrics" | sed -n 's/^estoraje_keys //p'; }

# A compaction replaces a log by a new file, with another inode or time of birth.
list_logs() { stat -c '%n %i %w' "$dir"/server*/*.log; }

# measure_sustained MODE
measure_sustained() {
    echo "    Reading and writing for $((8 * DURATION)) s" >&2
    measure 'Sustained: requests/s' "$1" 60 $((8 * DURATION))
    record 'Sustained: 99th percentile in ms' "$(figure '99th percentile in ms')"
}

case_sustained() {
    [ "$round" = "$ROUNDS" ] || return 0
    begin 'estoraje, 3 nodes'
    start_estoraje 3
    fill 20000 100

    # Node 3 misses 100,000 more keys. The clients will use only the first
    # 20,000, so every key that node 3 gains is the work of repair.
    finish server3 TERM
    urls=$(url 1)
    fill 120000 100
    fill 20000 $KIB
    start_nodes 3 3

    old_logs=$(list_logs)
    old_keys=$(keys_of_node3)
    measure_sustained mixed
    report 'Keys repaired' $(($(keys_of_node3) - old_keys))
    report 'Logs compacted, of 96' "$(list_logs | grep -cvxF "$old_logs")"
    check

    begin 'etcd, 3 members'
    start_filled_etcd 3 20000 $KIB
    measure_sustained etcd_mixed
}

# ---- Harder cases, which run only if CASES names them.

bytes_read() { awk '/^read_bytes/ { print $2 }' "/proc/$(pid server1)/io"; }

# The share from the disk shows whether the reads have really been cold. They
# are not if the disk is fast enough to serve all keys within one run.
case_cold() {
    begin 'estoraje, 1 node'
    for kib in 4 1024; do
        start_estoraje 1 second
        fill $((MIB / kib)) $((kib * KIB))
        drop_logs
        before=$(bytes_read)
        run_wrk cold $((kib == 4 ? 60 : 6)) "$DURATION" 1
        record "Reads/s, $kib KiB, cold" "$(figure rate)"
        record "Bytes from the disk per byte served, $kib KiB" \
            "$(calculate "($(bytes_read) - $before) / $(figure requests) / $value_bytes")"
    done
    finish server1 TERM
    drop_logs
    timed start_nodes 1 1
    record 'MB/s of a cold restart' "$(calculate "1024 * $MIB / 1e6 / $seconds")"
}

has_sockets() { [ "$(find "/proc/$(pid server1)/fd" -lname 'socket:*' | wc -l)" -gt "$1" ]; }

case_idle() {
    begin 'estoraje, 1 node'
    echo 'function delay() return 3600 * 1000 end' >"$dir/idle.lua"
    for idle in 0 1000 10000; do
        start_estoraje 1
        fill 5000 $KIB
        [ $idle = 0 ] || launch idle prlimit --nofile=$((idle + 100)) \
            wrk -t 1 -c $idle -d $TIMEOUT -s "$dir/idle.lua" "$urls"
        wait_for has_sockets $idle
        measure "Reads/s beside $idle idle connections" read 60
        has_sockets $idle || fail "the node has closed idle connections"
    done
}

# measure_export_and_import KEYS VALUE_BYTES LABEL
measure_export_and_import() {
    start_estoraje "${size% *}"
    fill "$1" "$2"
    timed http -o /dev/null "$(url 1)/_export"
    record "$3, export: keys/s" "$(calculate "$keys / $seconds")"
    http -o "$dir/export" "$(url 1)/_export"

    start_estoraje "${size% *}"
    sync --file-system "$dir"
    timed http -o /dev/null -T "$dir/export" "$(url 1)/_import"
    record "$3, import: keys/s" "$(calculate "$keys / $seconds")"
    check
}

case_export() {
    for size in '1 node' '3 nodes'; do
        begin "estoraje, $size"
        measure_export_and_import 100000 $KIB '1 KiB'
        measure_export_and_import 400 $MIB '1 MiB'
    done
}

# ---- Many keys. This case also runs only if CASES names it.

has_all_keys() { [ "$(keys_of_node3)" = "$keys" ]; }
is_repaired() { http "$1/_metrics" | grep -x 'estoraje_unconfirmed_records 0'; }
memory_kib() { awk '/^VmRSS/ { print $2 }' "/proc/$(pid server1)/status"; }
repeat() { for _ in $(seq "$ROUNDS"); do "$@"; done; }

catch_up() {
    start_nodes 3 3
    wait_for has_all_keys
}

measure_start() {
    for n in $(seq "$nodes"); do
        finish "server$n" TERM
    done
    timed start_nodes 1 "$nodes"
    record 'Seconds to start all nodes' "$seconds"
    record 'Bytes of memory per key' $((($(memory_kib) - empty_kib) * KIB / keys))
}

estoraje_keys() {
    start_estoraje "$1" second
    empty_kib=$(memory_kib)
    [ "$1" = 1 ] || finish server3 TERM
    fill "$KEYS" 100
    if [ "$1" = 3 ]; then
        timed catch_up
        record 'Seconds to catch up with all keys' "$seconds"
    fi

    sync_mode=always
    repeat measure_start
    await_servers 1 "$1" is_repaired
    repeat measure 'Reads/s among many keys' read 60
    repeat measure 'Listings/s of ten keys, one client' list 1
    repeat measure 'Writes/s of new keys' insert 60
    check
}

etcd_keys() {
    start_filled_etcd "$1" "$KEYS" 100
    repeat measure_grpc 'Reads/s among many keys' read 60
    repeat measure_grpc 'Listings/s of ten keys, one client' list 1
    repeat measure 'Writes/s of new keys' etcd_insert 60
}

# Filling a store takes long, so we do that once, and repeat only the measurements.
case_keys() {
    [ "$round" = "$ROUNDS" ] || return 0
    measure_stores keys
}

# ---- Check the settings, and run the rounds.

check_ports
for case_name in $CASES; do
    command -v "case_$case_name" >/dev/null ||
        fail "there is no case $case_name; see bench/README.md"
done

mkdir -p "$DIR"
dir=$(mktemp -d "$DIR/bench.XXXXXX")
trap clean_up EXIT
trap 'exit 1' HUP INT PIPE TERM

# A machine's speed drifts, so several runs in a row could all be lucky. Each round
# therefore starts every store afresh, and runs each workload on it once.
for round in $(seq "$ROUNDS"); do
    for case_name in $CASES; do
        "case_$case_name"
    done
done

echo "$(nproc) CPUs ($(grep -Po -m 1 'model name\s*: \K.*' /proc/cpuinfo))," \
    "$(awk '/^MemTotal/ { printf "%.0f", $2 / 2^20 }' /proc/meminfo) GiB," \
    "$(uname -sm), $(df --output=fstype "$dir" | tail -n 1);" \
    "$ROUNDS rounds with runs of $DURATION s"
print_table
if ! has_h2load; then
    printf '\n%s\n' "etcd's gRPC is left out, because h2load (nghttp2-client) is missing."
elif grep -q gRPC "$dir/results"; then
    printf '\n%s\n' 'Over gRPC, all requests of a run are the same, so they use one key or range.'
fi
if grep -q killed "$dir/results" && command -v gnuplot >/dev/null; then
    draw_pause
fi
