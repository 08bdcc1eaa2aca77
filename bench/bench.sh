#!/bin/sh
# Measure estoraje beside etcd and nginx, and print tables in Markdown. README.md in
# this directory explains the method. If gnuplot is installed, draw build/pause.svg too.
#
# Usage: make bench [SETTING=VALUE...]
#
#   CASES     the functions case_* to run, here and in the files beside this one;
#             'pause requests hot remote crowd'
#   ESTORAJE  the executable to measure
#   BASELINE  another one, which the case "baseline" compares it with
#   LOADS     those of that case, such as 'write/60/5000/1024'; see measure_baseline
#   READS     the loads of the cases "hot" and "remote", as CLIENTS/SIZE, such as
#             '8/1M 500/300K'. "hot" also takes CLIENTS/SIZE/KEYS.
#   PAIRS     how many pairs of runs a ratio comes from; 3
#   ROUNDS    how often a long run or a figure without a ratio is measured; 3
#   LONG_RUN  the seconds of a run in the cases "sustained", "volumes" and "overload"; 30
#   OVERLOADS the loads of the case "overload"; 'reads remote_reads uploads
#             cluster_uploads writes late_writes listings exports'
#   CROWD     how many clients the case "crowd" has; 10000
#   COMMAND_NODES  the sizes of the stores in the case "commands", such as '1 3'; 1
#   KEYS      how many keys the case "keys" stores; 1000000
#   PORT      the servers use the 30 ports after this one; 21000
#   DIR       where the servers keep their data. The default is build/, because
#             /tmp may be in memory, where a sync is free.
set -eu
export LC_ALL=C
cd "$(dirname "$0")/.."

: "${CASES:=pause requests hot remote crowd}" "${ESTORAJE:=./estoraje}" "${PAIRS:=3}"
: "${CROWD:=10000}"
: "${ROUNDS:=3}" "${LONG_RUN:=30}" "${KEYS:=1000000}" "${PORT:=21000}" "${DIR:=build}"
TIMEOUT=600 # We give up on a step after so many seconds.
KIB=1024
MIB=1048576
RATIO='Times as fast'
dir=
wrapper=
. bench/tools.sh
. bench/hot.sh
. bench/crowd.sh
. bench/overload.sh
. bench/commands.sh

# ---- Results.

# begin NODES: Stop all servers. The next figures are for so many nodes.
begin() {
    stop_all
    size="$1 nodes"
    [ "$1" != 1 ] || size='1 node'
}

# record ROW COLUMN FIGURE
record() {
    echo "$size: $1|$2|$3" >>"$dir/results"
    printf '%s: %s: %s: %g\n' "$size" "$1" "$2" "$3" >&2
}

# distinct FIELD: Print a field's values in the order of their first use.
distinct() { cut -d '|' -f "$1" "$dir/results" | awk '!seen[$0]++'; }

# print_cell ROW COLUMN: Print the median and the range, with three digits. If the
# row has a ratio, only that gets a range, as the other ranges show mostly drift.
print_cell() {
    has_range=1
    if [ "$2" != "$RATIO" ] && grep -qF "$1|$RATIO|" "$dir/results"; then
        has_range=0
    fi
    grep -F "$1|$2|" "$dir/results" | cut -d '|' -f 3 | sort -g |
        awk -v has_range=$has_range '
            { sorted[NR] = sprintf("%.3g", $1) + 0 }
            END {
                if (NR > 0) printf " %s", sorted[int((NR + 1) / 2)]
                if (NR > 1 && has_range) printf " (%s–%s)", sorted[1], sorted[NR]
                printf " |"
            }'
}

# On ARM, as in Docker on a Mac, etcd 3.4 does nothing without this variable.
etcd_version() { ETCD_UNSUPPORTED_ARCH=arm64 etcd --version 2>&1 | grep '^etcd Version'; }

print_machine() {
    echo "$(nproc) CPUs ($(grep -Po -m 1 'model name\s*: \K.*' /proc/cpuinfo))," \
        "$(awk '/^MemTotal/ { printf "%.0f", $2 / 2^20 }' /proc/meminfo) GiB," \
        "$(uname -sm), $(df --output=fstype "$dir" | tail -n 1);" \
        "$(etcd_version); $(nginx -v 2>&1 | tail -n 1); $PAIRS pairs, $ROUNDS rounds"
}

print_table() {
    printf '\n| Median (range) |'
    distinct 2 | sed 's/.*/ & |/' | tr -d '\n'
    printf '\n| --- |%s\n' "$(distinct 2 | sed 's/.*/ ---: |/' | tr -d '\n')"
    distinct 1 | while read -r row; do
        printf '| %s |' "$row"
        distinct 2 | while read -r column; do
            print_cell "$row" "$column"
        done
        echo
    done
}

# The next figures go into a new table, which may have other columns.
end_table() {
    [ -e "$dir/results" ] || return 0
    print_table >>"$dir/tables"
    rm "$dir/results"
}

# ---- Pairs. The machine's speed drifts, but two runs in a row see much the same.

# Each of these takes MODE and CLIENTS, and sets $rate from one run.
# Without h2load, etcd has no rate over gRPC.
run_estoraje() {
    if [ "$1" = hot ]; then read_hot 1; else load "$nodes" "$1" "$2"; fi
}
run_etcd() {
    rate=
    if [ "$1" = insert ]; then
        load "$members" etcd_insert "$2"
    elif has_h2load; then
        run_grpc "$1" "$2"
    fi
}

# record_rate ROW COLUMN RATE: A row in ms is for a single client, which sends one
# request after the other. Its mean latency is therefore the inverse of its rate.
record_rate() {
    [ -n "$3" ] || return 0
    case $1 in
    *' in ms'*) record "$1" "$2" "$(calculate "1000 / $3")" ;;
    *) record "$1" "$2" "$3" ;;
    esac
}

# compare ROW MODE CLIENTS [FIRST SECOND]: Alternate run_FIRST and run_SECOND. The
# ratio is that of their rates, so in every row it is above 1 if FIRST is faster.
# The two names head the columns, with spaces for their underscores.
compare() {
    first=${4:-estoraje}
    second=${5:-etcd}
    order="$first $second"
    for _ in $(seq "$PAIRS"); do
        for side in $order; do
            "run_$side" "$2" "$3"
            case $side in
            "$first") first_rate=$rate ;;
            "$second") second_rate=$rate ;;
            esac
            sleep 0.1 # etcd commits its last writes to its database in this time.
        done
        record_rate "$1" "$(echo "$first" | tr _ ' ')" "$first_rate"
        record_rate "$1" "$(echo "$second" | sed 's/6_3/6.3/; s/_/ /g')" "$second_rate"
        if [ -n "$second_rate" ]; then
            record "$1" "$RATIO" "$(calculate "$first_rate / $second_rate")"
        fi
        order="${order#* } ${order% *}"
    done
}

# start_both NODES KEYS VALUE_BYTES: etcd gets only the one key that h2load uses.
start_both() {
    start_estoraje "$1"
    start_etcd "$1"
    keys=1
    value_bytes=$3
    fill_etcd
    fill 1 "$2" "$3"
}

# ---- What a request costs.

case_requests() {
    for count in 1 3; do
        begin $count
        start_both $count 5000 $KIB
        compare 'reads/s' read 60
        compare 'a single read in ms' read 1
        compare 'a single write in ms' write 1
        compare 'writes/s' write 60
        check

        begin $count
        start_both $count 64 $MIB
        compare 'writes/s of 1 MiB' write 6
        check
    done
}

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

# measure_pause STORE STATE VICTIM URL
# A client of another server sends one write after the other, and we record its
# longest wait for a success. It abandons a write after a quarter of a second.
# Otherwise, a write that went to etcd's old leader would wait for seven seconds.
#
# The state "unharmed" is a control, which shows the pauses of the machine itself.
measure_pause() {
    launch client stdbuf -eL curl -q --silent --verbose --trace-time --noproxy '*' \
        --max-time 0.25 -o /dev/null -d '{"key":"a2V5","value":"dmFsdWU="}' \
        "$4#[1-100000000]"
    wait_for has_more_writes 0
    sleep 0.5

    writes_before=$(count_writes)
    case $2 in
    killed) kill_process "server$3" ;;
    frozen) kill -s STOP "$(pid "server$3")" ;;
    esac
    sleep 2
    wait_for has_more_writes "$(count_writes)"

    writes=$dir/$1.$2.$round
    list_writes "$writes_before" >"$writes"
    row="longest pause in ms, one $2"
    [ "$2" != unharmed ] || row='longest pause in ms, none harmed'
    record "$row" "$1" \
        "$(awk '$2 > 0 { print 1000 * ($2 - $1) }' "$writes" | sort -g | tail -n 1)"
}

# Another case may leave the disk busy. So this case is the first by default, and
# the states take turns at going first.
case_pause() {
    states='killed frozen unharmed'
    for round in $(seq "$ROUNDS"); do
        for state in $states; do
            begin 3
            start_estoraje 3
            measure_pause estoraje "$state" 3 "$(url 1)/key"

            begin 3
            start_etcd 3
            follower=$((leader == 25 ? 26 : 25))
            measure_pause etcd "$state" "$leader" "$(url $follower)/v3/kv/put"
        done
        states="${states#* } ${states%% *}"
    done
    ! command -v gnuplot >/dev/null || draw_pause
}

# For each store, the chart shows the round whose pause is the table's median.
draw_pause() {
    for store in estoraje etcd; do
        median_round=$(grep "killed|$store" "$dir/results" | nl | sort -g -t '|' -k 3 |
            awk -v middle=$(((ROUNDS + 1) / 2)) 'NR == middle { print $1 }')
        cp "$dir/$store.killed.$median_round" "$dir/$store.writes"
    done
    mkdir -p build
    (cd "$dir" && gnuplot --default-settings) <bench/pause.gp |
        sed '/<defs>/,/<.defs>/d; /^\s*$/d' >build/pause.svg # We use no markers.
    echo 'The chart of the pauses is in build/pause.svg.' >&2
}

# ---- Sustained load. This case and the later ones run only if CASES names them.
# Only one store is alive at a time, so each pays for its own background work.

# record_run STORE MODE PERCENTILE MAXIMUM
record_run() {
    record "sustained ${2}s/s$place" "$1" "$rate"
    record "99th percentile of those ${2}s in ms$place" "$1" "$3"
    record "maximum of those ${2}s in ms$place" "$1" "$4"
}

# Each of these takes NODES and MODES.
sustain_estoraje() {
    start_estoraje "$1"
    fill 1 5000 $KIB
    for mode in $2; do
        run_estoraje "$mode" 60
        record_run estoraje "$mode" "$(figure '99th percentile in ms')" \
            "$(figure 'maximum in ms')"
    done
    check
}

# A client sends nothing while it waits, so a stall delays only a few requests. For
# each slow request, wrk adds those that its client would have sent meanwhile, at
# the mean interval. We do the same with h2load's log, which is in microseconds.
sustain_etcd() {
    start_etcd "$1"
    keys=1
    value_bytes=$KIB
    fill_etcd
    for mode in $2; do
        run_grpc "$mode" 60 "$dir/log"
        awk -v interval="$(calculate "60 * 1e6 / $rate")" '
            { us = $3; do print us / 1000; while ((us -= interval) > interval) }
        ' "$dir"/log.* | sort -n >"$dir/times"
        rank=$(($(wc -l <"$dir/times") * 99 / 100))
        record_run etcd "$mode" "$(sed -n ${rank}p "$dir/times")" "$(tail -n 1 "$dir/times")"
        rm "$dir"/log.*
    done
}

# latest ROW COLUMN: Print the figure that was recorded last.
latest() { grep -F "$1|$2|" "$dir/results" | tail -n 1 | cut -d '|' -f 3; }

# measure_sustained NODES MODES [LABEL OPERATIONS_PER_SECOND LATENCY_MS]
measure_sustained() {
    has_h2load || fail 'sustained load needs h2load, from nghttp2-client'
    run_seconds=$LONG_RUN
    place=${3:+ on $3}
    order='estoraje etcd'
    for _ in $(seq "$ROUNDS"); do
        for store in $order; do
            begin "$1"
            if [ -n "$place" ]; then
                mount_volume 1 "$4" "$5"
                mount_volume 25 "$4" "$5"
            fi
            "sustain_$store" "$1" "$2"
        done
        for mode in $2; do
            row="sustained ${mode}s/s$place"
            record "$row" "$RATIO" \
                "$(calculate "$(latest "$row" estoraje) / $(latest "$row" etcd)")"
        done
        order="${order#* } ${order% *}"
    done
}

case_sustained() { measure_sustained 3 'read write'; }

# ---- Slow volumes.

# mount_volume SERVER OPERATIONS_PER_SECOND LATENCY_MS [MB_PER_SECOND MEGABYTES]
# The image is in memory, so that the real disk adds no delays of its own.
mount_volume() {
    DISK_OPERATIONS=$2 DISK_LATENCY_MS=$3 DISK_RATE=${4:-125} DISK_IMAGES=/dev/shm \
        test/support/slowdisk.sh "$dir/server$1" "${5:-2000}"
}

# Short runs would miss most checkpoints and compactions.
case_volumes() {
    begin 1
    mount_volume 1 3000 1 || return 0 # slowdisk.sh has printed the reason.

    measure_sustained 1 write 'a cloud volume' 3000 1
    measure_sustained 1 write 'a hard disk' 200 5
}

# ---- Reads and durable writes of all kinds, beside another build of estoraje.

run_baseline() { load "$baseline_nodes" "$1" "$2"; }

# start_baseline NODES: Its nodes are the servers from 11 on.
start_baseline() {
    baseline_nodes=$(seq 11 $((10 + $1)))
    measured=$ESTORAJE ESTORAJE=$BASELINE flags=${flags:+$flags/baseline}
    # shellcheck disable=SC2086 # $baseline_nodes is a list.
    start_nodes $baseline_nodes
    ESTORAJE=$measured
}

# measure_baseline LABEL NODES [OPERATIONS_PER_SECOND LATENCY_MS]
# Each load is a mode, the clients, the keys and the bytes of a value.
measure_baseline() {
    for kind in ${LOADS:-$loads}; do
        IFS=/ read -r mode clients keys value_bytes <<END
$kind
END
        begin "$2"
        if [ $# = 4 ]; then
            mount_volume 1 "$3" "$4"
            mount_volume 11 "$3" "$4"
        fi
        start_estoraje "$2"
        start_baseline "$2"
        if [ "$mode" = read ]; then
            fill 1 "$keys" "$value_bytes"
            fill 11 "$keys" "$value_bytes"
        fi
        compare "${mode}s/s on $1, $clients clients, $keys keys of $value_bytes bytes" \
            "$mode" "$clients" estoraje baseline
    done
}

case_baseline() {
    [ -x "${BASELINE-}" ] || fail 'the case baseline needs an executable as BASELINE'
    writes="write/1/5000/1024 write/60/5000/20 write/60/5000/1024 write/60/1/1024
        insert/60/5000/1024 write/999/5000/1024 write/1/500/30000 write/60/500/8192
        write/60/500/30000 write/60/500/100000 write/6/64/$MIB write/63/64/$MIB"
    loads="read/1/5000/1024 read/60/5000/1024 read/63/1/4096 read/501/1/61440 read/9/1/$MIB $writes"
    run_seconds=2
    measure_baseline 'this disk' 1
    measure_baseline 'this disk' 3

    loads=$writes
    begin 1
    mount_volume 1 3000 1 || return 0 # slowdisk.sh has printed the reason.
    measure_baseline 'a cloud volume' 1 3000 1
    measure_baseline 'a hard disk' 1 200 5
}

# ---- Many keys.

has_all_keys() { http "$1/_metrics" | grep -x "estoraje_keys $keys"; }
is_repaired() { http "$1/_metrics" | grep -x 'estoraje_unconfirmed_records 0'; }
memory_kib() { awk '/^VmRSS/ { print $2 }' "/proc/$(pid server1)/status"; }

catch_up() {
    start_nodes 3
    await_servers has_all_keys 3
}

# Our large transactions leave etcd's reads much slower, until it is restarted.
start_filled_etcd() {
    start_etcd "$1"
    fill_etcd
    for n in $members; do
        wait_for revision "$n" # This read waits until the member has all keys.
    done
    sleep 1 # etcd commits them to its database within 100 ms.
    for n in $members; do
        kill_process "server$n"
    done
    start_etcd "$1"
}

stop_nodes() {
    for n in $nodes; do
        finish "server$n" TERM
    done
}

# shellcheck disable=SC2086 # $nodes is a list.
measure_keys() {
    begin "$1"
    start_estoraje "$1" second
    empty_kib=$(memory_kib)
    [ "$1" = 1 ] || finish server3 TERM
    fill 1 "$KEYS" 100
    if [ "$1" = 3 ]; then
        timed catch_up
        record 'seconds to catch up with all keys' estoraje "$seconds"
    fi

    sync_mode=always
    for _ in $(seq "$ROUNDS"); do
        stop_nodes
        timed start_nodes $nodes
        record 'seconds to start after a stop' estoraje "$seconds"
        stop_nodes
        rm -f "$dir"/server*/data/estoraje.index
        timed start_nodes $nodes
        record 'seconds to start without a saved index' estoraje "$seconds"
        record 'bytes of memory per key' estoraje \
            $((($(memory_kib) - empty_kib) * KIB / keys))
    done

    start_filled_etcd "$1"
    await_servers is_repaired $nodes
    compare 'reads/s among many keys' read 60
    compare 'a single listing of ten keys in ms' list 1
    compare "writes/s of new keys, with etcd's gateway" insert 60
    check
}

case_keys() {
    measure_keys 1
    measure_keys 3
}

# ---- Cold reads, exports and imports. We compare these with nothing.

bytes_read() { awk '/^read_bytes/ { print $2 }' "/proc/$(pid server1)/io"; }

# measure_cold VALUE_KIB CLIENTS
# The share from the disk shows whether the reads have really been cold. They
# are not if the disk is fast enough to serve all keys within one run.
measure_cold() {
    begin 1
    start_estoraje 1 second
    fill 1 $((MIB / $1)) $(($1 * KIB))
    drop_logs
    before=$(bytes_read)
    run_wrk 1 cold "$2" 1
    record "cold reads/s of $1 KiB" estoraje "$rate"
    record "bytes from the disk per byte served, $1 KiB" estoraje \
        "$(calculate "($(bytes_read) - $before) / $(figure requests) / $value_bytes")"
}

case_cold() {
    for _ in $(seq "$ROUNDS"); do
        measure_cold 4 60
        measure_cold 1024 6
        finish server1 TERM
        rm -f "$dir/server1/data/estoraje.index" # As after a crash.
        drop_logs
        timed start_nodes 1
        record 'MB/s of a cold start' estoraje "$(calculate "1024 * $MIB / 1e6 / $seconds")"
    done
}

# measure_export_and_import NODES KEYS VALUE_BYTES LABEL
measure_export_and_import() {
    begin "$1"
    start_estoraje "$1"
    fill 1 "$2" "$3"
    timed http -o /dev/null "$(url 1)/_export"
    record "exported keys/s of $4" estoraje "$(calculate "$keys / $seconds")"
    http -o "$dir/export" "$(url 1)/_export"

    begin "$1"
    start_estoraje "$1"
    sync --file-system "$dir"
    timed http -o /dev/null -T "$dir/export" "$(url 1)/_import"
    record "imported keys/s of $4" estoraje "$(calculate "$keys / $seconds")"
    check
}

case_export() {
    for _ in $(seq "$ROUNDS"); do
        for count in 1 3; do
            measure_export_and_import $count 100000 $KIB '1 KiB'
            measure_export_and_import $count 400 $MIB '1 MiB'
        done
    done
}

# ---- Check the settings, and run the cases.

check_ports
for case_name in $CASES; do
    command -v "case_$case_name" >/dev/null ||
        fail "there is no case $case_name; see bench/README.md"
done

mkdir -p "$DIR"
dir=$(mktemp -d "$DIR/bench.XXXXXX")
trap clean_up EXIT
trap 'exit 1' HUP INT PIPE TERM

for case_name in $CASES; do
    run_seconds=1
    "case_$case_name"
    end_table
done

[ -e "$dir/tables" ] || exit 0
print_machine
cat "$dir/tables"
if ! has_h2load; then
    printf '\n%s\n' "etcd's gRPC is left out, because h2load (nghttp2-client) is missing."
fi
