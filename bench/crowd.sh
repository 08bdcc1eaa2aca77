# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The case "crowd", in which thousands of clients keep their connections. They read
# one value of 1 KiB, from a standalone node or from nginx without sendfile.

# choose_server STORE: Set $server to its number, and $process to its /proc/PID.
choose_server() {
    case $1 in
    estoraje) server=1 process=/proc/$(pid server1) ;;
    nginx) server=18 process=/proc/$(pid nginx) ;;
    esac
}

count_sockets() { find "$process/fd" -lname 'socket:*' 2>/dev/null | wc -l; }
has_crowd() { [ "$(count_sockets)" -ge "$1" ]; }
has_no_crowd() { [ "$(count_sockets)" -lt 10 ]; }

# start_crowd CLIENTS PAUSE_MS SECONDS: Wait until all clients have connected.
# A thread of wrk searches all its timers at each event, so it gets few clients.
start_crowd() {
    launch crowd env PAUSE_MS="$2" wrk -c "$1" -t 20 -d "$3" --timeout 30 \
        -s bench/load.lua "$(url "$server")" -- occasional 1 "$value_bytes" "$(url "$server")"
    wait_for has_crowd "$1"
}

# take_turns FUNCTION ARGUMENT...: Call it for each store, once in each pair.
take_turns() {
    order='estoraje nginx'
    for _ in $(seq "$PAIRS"); do
        for store in $order; do
            choose_server "$store"
            "$@"
            wait_for has_no_crowd
        done
        order="${order#* } ${order% *}"
    done
}

# measure_idle CLIENTS
measure_idle() {
    clients=$1
    read_hot "$server"
    rate_alone=$rate
    start_crowd "$CROWD" 1e9 "$TIMEOUT"
    sleep 0.5
    read_hot "$server"
    has_crowd "$CROWD" || fail "$store has closed idle connections"
    kill_process crowd
    record "rate with $CROWD idle clients ÷ rate without them, $1 busy" \
        "$store" "$(calculate "$rate / $rate_alone")"
}

# Print how long the server has run on a processor, in hundredths of a second.
server_time() { awk '{ print $14 + $15 }' "$process/stat"; }

# measure_occasional CLIENTS PAUSE_SECONDS
# The processor's time counts only while all clients are there.
measure_occasional() {
    start_crowd "$1" $(($2 * 1000)) 5
    time_before=$(server_time)
    timed sleep 3
    percent=$(calculate "($(server_time) - $time_before) / $seconds")
    finish crowd
    cp "$dir/crowd.out" "$dir/wrk.out"
    [ "$(figure errors)" = 0 ] || fail "$(figure errors) reads from $store have failed"
    record "median in ms, $1 clients that read every $2 s" "$store" "$(figure 'median in ms')"
    record "% of a core, $1 clients that read every $2 s" "$store" "$percent"
}

# measure_busy CLIENTS
measure_busy() {
    clients=$1
    read_hot "$server" 3
    [ "$(figure errors)" = 0 ] || fail "$(figure errors) reads from $store have failed"
    record "reads/s, $1 busy clients" "$store" "$rate"
}

case_crowd() {
    [ $((CROWD > 0 && CROWD <= 10000 && CROWD % 200 == 0)) = 1 ] ||
        fail "CROWD must be a multiple of 200, up to 10000"
    begin 1
    start_estoraje 1
    prepare_load "$CROWD/1K"
    if [ "$(prlimit --nofile --output SOFT --noheadings --raw)" -lt $((CROWD + 200)) ]; then
        echo "bench: skipping the crowd; raise the limit on open files, or lower CROWD" >&2
        return
    fi
    start_nginx
    take_turns measure_idle 1
    take_turns measure_idle 60
    take_turns measure_occasional "$CROWD" 10
    take_turns measure_occasional $((CROWD / 10)) 1
    take_turns measure_occasional "$CROWD" 1
    take_turns measure_busy $((CROWD / 2))
}
