# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The cases of `make bench CASES=disk`, in which each node has a slow disk.
#
# Each row starts a new cluster, and shows how much of the disk's rate went into
# necessary work. Meanwhile, four light clients of nodes 1 and 2 read and write
# small values. The row has their errors and their slowest request, and the
# number of times that a node was evicted or retired. No fault is injected, so
# that number should be 0.
#
# The data is either spread over all 32 partitions, or put into only two. By
# default, each of those two logs is as large as in a store of 10 GB.

LIGHT_KEYS=1000
FLOOD_CLIENTS=192
FLOOD_SECONDS=20
SLOWEST_SHARE=0.25 # We give up on work that uses less of the disk's rate.

# ---- Disks and data.

# The first call prints the heading. It ends the script if there are no disks.
create_disks() {
    megabytes=$((4 * DISK_MIB + 2 * FLOOD_SECONDS * DISK_RATE + 1000))
    for n in 1 2 3; do
        bench/slowdisk.sh "$dir/disk$n" $megabytes
        mkdir "$dir/disk$n/data"
        ln -s "disk$n/data" "$dir/server$n"
    done
    [ -z "${has_disk_heading-}" ] || return 0
    has_disk_heading=yes
    printf '%-50s %16s\n%-36s %6s %6s %6s %9s %8s\n' \
        "Disks with $DISK_RATE MB/s and $DISK_FLUSH_MS ms per flush" \
        'light clients' '' seconds 'of max' errors 'slowest s' removals
}

# start_on_disks NODES PARTITIONS KEYS
# Start a cluster, and list KEYS keys of each of the first PARTITIONS partitions
# in the file "keys", as lines "NUMBER_IN_PARTITION KEY". The hash function has
# a secret, so we write more small keys than we need, and see where they land.
start_on_disks() {
    create_disks
    start_estoraje "$1" always
    keys=$((40 * $3 + 4 * LIGHT_KEYS))
    value_bytes=100
    fill fill
    keys=$LIGHT_KEYS
    for log in $(seq -f %02g.log 0 $(($2 - 1))); do
        grep -aEo 'bench-[0-9]{8}' "$dir/server1/$log" | sort -u |
            tail -n "$3" | nl
    done | sort -n >"$dir/keys"
}

# for_keys AWK_CONDITION CURL_OPTION...: Send a request for some of the "keys".
# The condition is about n, the key's number in its partition.
for_keys() {
    list=$(awk "{ n = \$1 } $1 { print \$2 }" "$dir/keys" | paste -s -d ,)
    shift
    http --parallel --parallel-max 4 --no-progress-meter --retry 5 "$@" \
        "$(url 1)/{$list}" >/dev/null
}

# start_with_data NODES PARTITIONS MIB: The values have 1 MiB each.
start_with_data() {
    start_on_disks "$1" "$2" $(($3 / $2))
    head -c "$MIB" /dev/zero >"$dir/large"
    for_keys 1 -H Expect: -T "$dir/large" || fail 'PUT failed'
    wait_for is_settled "$1"
}

forget_logs() {
    sync "$dir"/server*/*.log
    drop_logs
}

# is_settled NODES
is_settled() {
    for n in $(seq "$1"); do
        http "$(url "$n")/_ready" || return 1
        http "$(url "$n")/_cluster_status" | grep -q '"moving":0,' || return 1
    done
}

# ---- Measuring.

# observe COMMAND...: Time a command while the light clients run. They go on for
# another second, because wrk does not report a request that is unanswered.
observe() {
    earlier_removals=$(count_removals)
    urls="$(url 1) $(url 2)"
    launch_wrk light light 4 "$TIMEOUT" 4
    timed "$@"
    sleep 1
    finish_wrk light INT
}

# print_disk_row LABEL BYTES: The work needed BYTES of reads and writes per disk.
print_disk_row() {
    share=$(calculate "100 * $2 / ($DISK_RATE * 1e6 * $seconds)")
    result=$(printf '%6.1f %5.0f%%' "$seconds" "$share")
    [ "$has_finished" = yes ] || result='not finished'
    printf '%-36s %13s %6d %9.2f %8d\n' "$1" "$result" "$errors" \
        "$(calculate "$slowest / 1000")" \
        $(($(count_removals) - earlier_removals))
    stop_all
}

# await_work BYTES COMMAND...: Wait until the command succeeds, or until the
# disk should long have transferred the bytes. Set $has_finished.
await_work() {
    limit=$(calculate "5 + $1 / ($DISK_RATE * 1e6 * $SLOWEST_SHARE)")
    give_up_at=$(($(date +%s) + ${limit%.*}))
    shift
    has_finished=no
    wait_for is_done_or_late "$@"
}

is_done_or_late() {
    "$@" && has_finished=yes
    [ "$has_finished" = yes ] || [ "$(date +%s)" -ge "$give_up_at" ]
}

# ---- The cases.

start_node_3() {
    launch_node 3
    await_work "$bytes" is_settled 3
}

# The new node must write all logs, which the other two must read from disk.
# Starting takes two seconds, and each log a few syncs, whatever their size. So
# the row with many logs has twice the data, or it would mostly measure that.
case_disk_join() {
    for partitions in 32 2; do
        mib=$((partitions == 32 ? 2 * DISK_MIB : DISK_MIB))
        start_with_data 2 $partitions $mib
        bytes=$(metric log_bytes)
        forget_logs
        observe start_node_3
        print_disk_row "Joining, $mib MiB in $partitions logs" "$bytes"
    done
}

is_compacted() {
    [ -z "$(find "$dir"/disk*/data -name '*.log' -size "+$1c" 2>/dev/null)" ]
}

# A log is compacted once half of it is garbage, and these deletions get every
# log there. A retry can get 404, so only the result tells whether they worked.
compact() {
    for_keys 'n == 1 || n == 2 || n == 4' -X DELETE || true
    await_work "$bytes" is_compacted $((3 * DISK_MIB * MIB / 2 / partitions))
}

# All nodes must read their logs, and write the half that is live.
case_disk_compaction() {
    for partitions in 32 2; do
        start_with_data 3 $partitions $((2 * DISK_MIB))
        for_keys 'n % 2 == 0 && n > 4' -X DELETE || fail 'DELETE failed'
        live_bytes=$(($(metric live_bytes) - 3 * partitions * MIB))
        bytes=$(($(metric log_bytes) + live_bytes))
        forget_logs
        observe compact
        print_disk_row "Compacting $((2 * DISK_MIB)) MiB in $partitions logs" \
            "$bytes"
    done
}

# The node must read all its logs. We wait until it is a replica again.
case_disk_restart() {
    start_with_data 3 32 "$DISK_MIB"
    bytes=$(metric log_bytes)
    finish server3 TERM
    forget_logs
    observe start_node_3
    print_disk_row "Restarting, $DISK_MIB MiB, cold cache" "$bytes"
}

flood() {
    urls="$(url 1) $(url 2) $(url 3)"
    value_bytes=$((FLOOD_KIB * 1024))
    launch_wrk wrk flood $FLOOD_CLIENTS $FLOOD_SECONDS
    finish_wrk wrk
    bytes=$(((requests - errors) * value_bytes))
    flood_errors=$errors
    flood_slowest=$(calculate "$slowest / 1000")
    has_finished=yes
}

# Every node must write each value once. Only acknowledged writes count.
case_disk_flood() {
    start_on_disks 3 0 0
    observe flood
    print_disk_row "A flood of new keys of $FLOOD_KIB KiB" "$bytes"
    printf '%-50s %6d %9.2f\n' "  The $FLOOD_CLIENTS clients of the flood" \
        "$flood_errors" "$flood_slowest"
}

case_disk() {
    case_disk_join
    case_disk_compaction
    case_disk_restart
    case_disk_flood
}
