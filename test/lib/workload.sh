# shellcheck shell=sh disable=SC2154 # scenario.sh sets $dir.
# A background client that shows what users experience during a scenario.
# Source test/lib/scenario.sh before this file.
#
# The client works in rounds. In each round it writes the round's number to a
# set of keys and then reads them back. It sends one request at a time, so a
# read must never return a smaller number than the last acknowledged write.
# Each request adds one line to $dir/requests:
#
#     write|read VALUE STATUS SECONDS URL
#
# VALUE is absent if a read fails.

WORKLOAD_KEY_COUNT=20
WORKLOAD_LATENCY_LIMIT_SECONDS=3

# workload_round WRITE_NODE READ_NODE VALUE
workload_round() {
    keys="workload/[1-$WORKLOAD_KEY_COUNT]"
    result='%{http_code} %{time_total} %{url_effective}\n'
    curl -X PUT -d "$3" -o /dev/null -w "write $3 $result" "$(url "$1")/$keys"
    curl --fail -w " $result" "$(url "$2")/$keys" | sed 's/^/read /'
}

# The round numbers continue from those of any earlier workload, so that an old
# value is always a smaller one.
workload_loop() {
    round=$(workload_rounds_done)
    while [ ! -e "$dir/stop-workload" ]; do
        for write_node in "$@"; do
            round=$((round + 1))
            workload_round "$write_node" "$1" $round >>"$dir/requests"
            echo $round >>"$dir/rounds"
        done
    done
}

workload_rounds_done() {
    wc -l <"$dir/rounds"
}

workload_has_finished_round() {
    [ "$(workload_rounds_done)" -ge "$1" ]
}

# Wait for the current round and several further rounds to finish.
wait_for_workload_progress() {
    wait_for 30 "the workload to make progress" \
        workload_has_finished_round $(($(workload_rounds_done) + 10))
}

# start_workload NODE...
# Writes rotate through the given nodes, and all reads go to the first one.
start_workload() {
    rm -f "$dir/stop-workload" "$dir/requests"
    touch "$dir/rounds"
    spawn workload workload_loop "$@"
    wait_for_workload_progress
}

# stop_workload MAX_UNKNOWN
# Fail the scenario if a request failed or was too slow, or if a read was stale.
# Up to MAX_UNKNOWN writes may have returned 504 (outcome unknown). Set
# $workload_summary to a description of the results.
stop_workload() {
    touch "$dir/stop-workload"
    wait_for_exit workload
    workload_summary=$(check_requests "$1") || fail "$workload_summary"
}

check_requests() {
    awk -v max_unknown="$1" -v latency_limit=$WORKLOAD_LATENCY_LIMIT_SECONDS '
        function report(problem) {
            problems = problems "; " problem
        }
        {
            operation = $1
            value = $2
            status = $(NF - 2)
            seconds = $(NF - 1)
            key = $NF
            sub(/.*\//, "", key)
            if (seconds > slowest)
                slowest = seconds
        }
        operation == "write" {
            if (status == 201 || status == 204)
                acknowledged[key] = value
            else if (status == 504)
                unknown++
            else
                report("failed write: " $0)
        }
        operation == "read" {
            if (status != 200 || NF != 5)
                report("failed read: " $0)
            else if (value < acknowledged[key])
                report("stale read: " $0)
        }
        END {
            if (NR == 0)
                report("no request was sent")
            if (unknown > max_unknown)
                report("at most " max_unknown " may return 504")
            if (slowest > latency_limit)
                report("none may take longer than " latency_limit " s")
            printf "%d requests, %d returned 504, the slowest took %.2f s%s\n",
                NR, unknown, slowest, substr(problems, 1, 300)
            exit problems != ""
        }' "$dir/requests"
}

# ---- The writer.
#
# The writer is a second client, for scenarios in which requests may fail. It
# stores new keys through all running nodes and never overwrites a key, so a
# lost write stays visible. The value of the key unique/ROUND/N is ROUND. The
# file $dir/acknowledged lists the keys that were acknowledged.

WRITER_KEYS_PER_ROUND=10
WRITER_PAUSE_SECONDS=0.05
WRITER_TIMEOUT_SECONDS=1

# writer_round NODE ROUND
writer_round() {
    curl --fail --fail-early --max-time $WRITER_TIMEOUT_SECONDS -X PUT -d "$2" \
        -w '%{http_code} %{url_effective}\n' \
        "$(url "$1")/unique/$2/[1-$WRITER_KEYS_PER_ROUND]" |
        sed -n 's|^20[14] .*/unique/|unique/|p' >>"$dir/acknowledged"
}

writer_loop() {
    round=0
    while [ ! -e "$dir/stop-writer" ]; do
        for write_node in $(running_nodes); do
            round=$((round + 1))
            writer_round "$write_node" $round
        done
        sleep $WRITER_PAUSE_SECONDS
    done
}

acknowledged_key_count() {
    wc -l <"$dir/acknowledged"
}

writer_has_stored() {
    [ "$(acknowledged_key_count)" -ge "$1" ]
}

wait_for_writer_progress() {
    wait_for 30 "the writer to make progress" writer_has_stored \
        $(($(acknowledged_key_count) + 10 * WRITER_KEYS_PER_ROUND))
}

start_writer() {
    touch "$dir/acknowledged"
    spawn writer writer_loop
    wait_for_writer_progress
}

stop_writer() {
    touch "$dir/stop-writer"
    wait_for_exit writer
}

# expect_acknowledged_keys NODE
# Read every key that has been acknowledged so far, and check its value.
expect_acknowledged_keys() {
    cp "$dir/acknowledged" "$dir/keys"
    sed "s|^|url = $(url "$1")/|" "$dir/keys" |
        curl --config - --fail --fail-early -w ' %{http_code}\n' >"$dir/values"
    wrong=$(paste "$dir/keys" "$dir/values" |
        awk '{ split($1, path, "/") } path[2] != $2 || $3 != 200 { print; exit }')
    [ -z "$wrong" ] || fail "n$1 did not return an acknowledged key: $wrong"
}
