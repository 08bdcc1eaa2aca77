# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The case "overload", in which clients ask a node for more than it can do, and try
# again after an error. Each node has a disk of 60 MB/s, the slowest that it is made for,
# or one that takes a second for a sync of any size.

WARM_UP=6 # Requests time out after five seconds, so a collapse has begun by then.

# ---- Clients. Each function takes the number of clients, and sets $rate.

# list_requests CLIENT: Print a configuration for curl. Each request has one of the
# lines of $dir/paths, at random, and sends the file $upload if that is set.
list_requests() {
    awk -v seed="$1" -v url="$(url $((1 + $1 % loaded_count)))" -v upload="$upload" '
        { paths[NR] = $0 }
        END {
            srand(seed)
            for (i = 0; i < 2000; i++) {
                printf "url = \"%s%s\"\noutput = /dev/null\n", url, paths[1 + int(rand() * NR)]
                if (upload != "") printf "upload-file = \"%s\"\n", upload
            }
        }' "$dir/paths"
}

count_successes() { cat "$dir"/client*.out | grep -cx '0 200' || true; }

# Remove the logs from the page cache, as a data set far above the memory would.
keep_cold() {
    while sleep 3; do drop_logs; done
}

# Each client is a curl, which repeats a request after the second that Retry-After asks for.
flood_with_curl() {
    launch cold keep_cold
    for n in $(seq "$1"); do
        list_requests "$n" >"$dir/client$n.config"
        launch "client$n" curl -q --silent --fail --globoff --noproxy '*' --retry "$TIMEOUT" \
            --retry-delay 1 -w '%{stderr}%{exitcode} %{http_code}\n' -K "$dir/client$n.config"
    done
    sleep $WARM_UP
    successes_before=$(count_successes)
    timed sleep "$LONG_RUN"
    rate=$(calculate "($(count_successes) - $successes_before) / $seconds")

    kill_process cold
    for n in $(seq "$1"); do
        kill_process "client$n"
    done
    rm "$dir"/client*
}

# So many processes would take the cores. wrk sends another request at once instead.
flood_with_writes() { run_wrk 1 write_flood "$1" 2 $((WARM_UP + LONG_RUN)); }
flood_with_listings() { run_wrk 1 list_flood "$1" 2 $((WARM_UP + LONG_RUN)); }

# ---- Stores. The first $loaded_count nodes share the load.

# start_on_slow_disks NODES
start_on_slow_disks() {
    begin "$1"
    for n in $(seq "$1"); do
        mount_volume "$n" 16000 1 60 4000
    done
    start_estoraje "$1"
    loaded_count=1
    upload=
    head -c $((16 * MIB)) /dev/urandom >"$dir/value"
}

# store_large_values: Store one under each path, and do not leave the disks busy.
store_large_values() {
    while read -r path; do
        http -T "$dir/value" "$(url 1)$path" || fail "node 1 does not store a value of 16 MiB"
    done <"$dir/paths"
    await_servers is_repaired 1
    for n in $nodes; do
        sync --file-system "$dir/server$n"
    done
}

prepare_reads() {
    start_on_slow_disks 1
    seq -f /large-%g 48 >"$dir/paths"
    store_large_values
}

prepare_remote_reads() {
    start_on_slow_disks 4
    for n in $(seq 1000); do
        has_copy 1 "large-$n" || echo "/large-$n"
    done | head -n 48 >"$dir/paths"
    store_large_values
}

prepare_uploads() {
    start_on_slow_disks 1
    seq -f /large-%g 100000 >"$dir/paths"
    upload=$dir/value
}

prepare_cluster_uploads() {
    start_on_slow_disks 3
    seq -f /large-%g 100000 >"$dir/paths"
    upload=$dir/value
    loaded_count=3
}

prepare_writes() {
    start_on_slow_disks 1
    keys=100000000
    value_bytes=$((48 * KIB))
}

# strace delays the syncs of the node's workers. A volume with such a latency would
# also hold up the event loop, whenever the file system reads a block of its own.
prepare_late_writes() {
    command -v strace >/dev/null || fail 'the load late_writes needs strace'
    begin 1
    wrapper='strace -D -f --seccomp-bpf -o /dev/null -e fdatasync -e inject=fdatasync:delay_exit=1s'
    start_estoraje 1
    wrapper=
    keys=100000000
    value_bytes=$((64 * KIB))
}

prepare_listings() {
    start_on_slow_disks 1
    fill 1 100000 100
}

prepare_exports() {
    start_on_slow_disks 1
    fill 1 3009 $((256 * KIB))
    sync --file-system "$dir/server1"
    seq -f '/_export?prefix=bench-%07g' 300 >"$dir/paths"
}

# ---- The loads.

# measure_overload KIND FLOOD CLIENTS ROW: So many clients saturate a node. A store
# that has been written to starts afresh for the next load. The share that is left
# compares the worse of the two overloads with the first load.
measure_overload() {
    case " ${OVERLOADS:-$1} " in *" $1 "*) ;; *) return 0 ;; esac
    rates=
    for factor in 1 4 16; do
        case $factor:$1 in 1:* | *uploads | *writes) "prepare_$1" ;; esac
        "flood_with_$2" $((factor * $3))
        record "$4, from $3 clients" "$factor × the clients" "$rate"
        rates="$rates $rate"
        wait_for are_idle
    done
    record "$4, from $3 clients" 'Share that is left' \
        "$(echo "$rates" | awk '{ print ($1 > 0 ? ($2 < $3 ? $2 : $3) / $1 : 0) }')"
}

case_overload() {
    begin 1
    mount_volume 1 16000 1 || return 0 # slowdisk.sh has printed the reason.
    raise_file_limit

    measure_overload reads curl 12 'reads/s of 16 MiB'
    measure_overload remote_reads curl 12 'reads/s of 16 MiB without a copy'
    measure_overload uploads curl 12 'uploads/s of 16 MiB'
    measure_overload cluster_uploads curl 12 'uploads/s of 16 MiB'
    measure_overload writes writes 600 'writes/s of 48 KiB'
    measure_overload late_writes writes 450 'writes/s of 64 KiB with syncs of a second'
    measure_overload listings listings 60 'listings/s of 1000 keys'
    measure_overload exports curl 12 'exports/s of 10 × 256 KiB'
}
