# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The tools with which bench.sh starts servers, runs wrk and measures.
#
# Server N listens on PORT+N, and on PORT+100+N for its peers. Each running
# process has a file NAME.pid in $dir, so that stop_all can always find it.

MIB=1048576

# fail MESSAGE: The signal ends the script even if we are in a subshell.
fail() {
    echo "bench: $1" >&2
    [ -z "$dir" ] || kill $$
    exit 1
}

calculate() { awk "BEGIN { printf \"%.3f\n\", ($1) }"; }
url() { echo "http://127.0.0.1:$((PORT + $1))"; }
http() { curl -q --silent --fail --noproxy '*' --max-time "$TIMEOUT" "$@"; }
metric() { http "$(url 1)/_metrics" | grep -Po "^estoraje_$1 \K.*"; }
metric_is() { test "$(metric "$1" || fail "node 1 reports no $1")" "$2" "$3"; }

# timed COMMAND...: Run a command, and set $seconds to the time that it took.
timed() {
    started_at=$(date +%s.%N)
    "$@"
    seconds=$(calculate "$(date +%s.%N) - $started_at")
}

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

# wait_for COMMAND...: Fail early if one of our processes exits meanwhile.
wait_for() {
    for _ in $(seq $((TIMEOUT * 10))); do
        for file in "$dir"/*.pid; do
            read -r pid <"$file"
            [ -d "/proc/$pid" ] || fail "$(tail -v -n 3 "${file%pid}out")"
        done
        "$@" >/dev/null && return
        sleep 0.1
    done
    fail "gave up waiting for: $*"
}

stop_all() {
    # shellcheck disable=SC2046 # Each process ID is a separate argument.
    kill -s KILL $(cat "$dir"/*.pid 2>/dev/null) 2>/dev/null || true
    wait
    for disk in "$dir"/disk?; do
        ! mountpoint -q "$disk" || umount --lazy "$disk"
    done
    rm -rf "$dir"/*.pid "$dir"/server*
}

# A second Ctrl-C must not interrupt this.
clean_up() {
    trap '' HUP INT PIPE TERM
    stop_all
    rm -r "$dir"
    trap - HUP INT PIPE TERM
}

# ---- Servers.

# The kernel lists ports in hexadecimal, and the state 0A means "listening".
check_ports() {
    [ "$PORT" -le 65335 ] || fail "PORT=$PORT is too high; the limit is 65335"
    taken=$(grep -hPos ':\K\w{4}(?= \S+ 0A )' /proc/net/tcp*) || true
    for hex in $taken; do
        if [ $((0x$hex > PORT && 0x$hex < PORT + 200)) = 1 ]; then
            fail "port $((0x$hex)) is in use; set PORT to move our 200 ports"
        fi
    done
}

# await_servers FIRST LAST PATH: Wait for these, and make them the $urls.
await_servers() {
    urls=$(for n in $(seq "$1" "$2"); do url "$n"; done)
    for server in $urls; do
        wait_for http "$server$3"
    done
}

# start_etcd MEMBERS: They are the servers from 51 on.
start_etcd() {
    members=$(seq 51 $((50 + $1)))
    peers=$(for n in $members; do echo "$n=$(url $((100 + n)))"; done)
    for n in $members; do
        launch "server$n" env ETCD_UNSUPPORTED_ARCH=arm64 etcd \
            --name "$n" --data-dir "$dir/server$n" \
            --listen-client-urls "$(url "$n")" \
            --advertise-client-urls "$(url "$n")" \
            --listen-peer-urls "$(url $((100 + n)))" \
            --initial-advertise-peer-urls "$(url $((100 + n)))" \
            --initial-cluster "$(echo "$peers" | paste -s -d ,)"
    done
    await_servers 51 $((50 + $1)) /health
}

launch_node() {
    # shellcheck disable=SC2086 # $flags is a list.
    launch "server$1" "$ESTORAJE" -name "node$1" -dataPath "$dir/server$1" \
        -port $((PORT + $1)) -peerPort $((PORT + 100 + $1)) $flags
}

# grow FIRST LAST: Start these nodes, and wait until no partition moves.
grow() {
    for n in $(seq "$1" "$2"); do
        launch_node "$n"
    done
    await_servers 1 "$2" /_ready
    wait_for metric_is moving_partitions -eq 0
}

# start_estoraje NODES SYNC: A single node is standalone.
start_estoraje() {
    flags="-sync $2"
    if [ "$1" -gt 1 ]; then
        start_etcd 1
        flags="$flags -etcd $urls"
    fi
    grow 1 "$1"
}

# ---- Load. It uses $keys keys with values of $value_bytes.

# launch_wrk NAME MODE CONNECTIONS SECONDS [THREADS]
# shellcheck disable=SC2086 # $urls is a list. By default, each gets a thread.
launch_wrk() {
    launch "$1" wrk -c "$3" -d "$4" -t "${5:-$(echo $urls | wc -w)}" \
        --timeout 30 -s bench/load.lua "${urls%%[[:space:]]*}" \
        -- "$2" "$keys" "$value_bytes" $urls
}

# finish_wrk NAME [SIGNAL]
finish_wrk() {
    finish "$@"
    tail -n 1 "$dir/$1.out" >"$dir/result"
    read -r requests rate p99 slowest errors <"$dir/result"
}

# fill MODE: Write all keys, and do not leave the disk busy with them.
fill() {
    launch_wrk wrk "$1" 600 "$TIMEOUT" 1
    finish wrk
    sync --file-system "$dir"
}

# Compare every byte of the responses for a second.
check() {
    launch_wrk wrk check 12 1 12
    finish wrk
}

# read_proc FILE: Print that file of each server's directory in /proc.
read_proc() {
    cat "$dir"/server*.pid 2>/dev/null | sed "s|.*|/proc/&/$1|" | xargs -r cat
}

# Print the CPU time that all servers have used, in microseconds.
cpu_time() {
    read_proc stat | awk -v hz="$(getconf CLK_TCK)" '{ ticks += $14 + $15 }
        END { printf "%.0f", ticks * 1e6 / hz }'
}

# Print the bytes that all servers have read from a disk, not from the cache.
bytes_read() {
    read_proc io | awk '/^read_bytes/ { sum += $2 } END { printf "%.0f", sum }'
}

# Remove the nodes' logs from the page cache. They must have been synced.
drop_logs() {
    for log in "$dir"/server*/*.log; do
        dd if="$log" iflag=nocache count=0 status=none
    done
}

# Every node logs the views that it sees, so we count each line only once.
count_removals() {
    grep -hEo 'view [0-9]+: [^ ]+ (is evicted|retires for)' \
        "$dir"/server*.out | sort -u | wc -l
}

# run MODE CONNECTIONS [COMMAND]: Run wrk once, and the command meanwhile. Set
# the variables of finish_wrk, and $cpu to the microseconds per request.
run() {
    before=$(cpu_time)
    launch_wrk wrk "$1" "$2" "$DURATION"
    [ $# = 2 ] || "$3"
    finish_wrk wrk
    [ "$requests" != 0 ] || return 0
    cpu=$(calculate "($(cpu_time) - $before) / $requests")
}
