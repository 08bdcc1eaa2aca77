# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The cases "hot" and "remote", in which many clients read the same value.
#
# A node under such a load may respond with 503. Unlike the other cases, these
# therefore count errors instead of ending at the first one.

# ---- Loads.

# prepare_load CLIENTS/SIZE[/KEYS]: Store random values through node 1, and keep them
# as the files $dir/www/KEY. Set $clients, $keys, $value_bytes and $label.
prepare_load() {
    echo "$1" | grep -Eqx '[1-9][0-9]*/[1-9][0-9]*[KM]?(/[1-9][0-9]*)?' ||
        fail "the load $1 in READS must be CLIENTS/SIZE or CLIENTS/SIZE/KEYS, such as 8/1M"
    IFS=/ read -r clients value_size keys <<END
$1
END
    keys=${keys:-1}
    value_bytes=$(numfmt --from=iec "$value_size")
    value_size=$(echo "$value_size" | sed 's/[0-9]$/& bytes/; s/[KM]$/ &iB/')
    label="$keys × $value_size, $clients clients"

    # One second would measure little more than the start of so many large responses.
    run_seconds=$((clients * value_bytes > 1024 * MIB ? 3 : 1))

    rm -rf "$dir/www" "$dir"/errors.*
    mkdir "$dir/www"
    head -c $((keys * value_bytes)) /dev/urandom |
        split -b "$value_bytes" -a 8 --numeric-suffixes=1 - "$dir/www/bench-"
    for file in "$dir"/www/*; do
        http -T "$file" "$(url 1)/" || fail "node 1 does not store a value of $value_size"
    done
    sync --file-system "$dir"
    raise_file_limit
}

# Print how long all servers have run on a processor, in hundredths of a second.
processor_time() {
    for file in "$dir"/server*.pid; do
        cat "/proc/$(cat "$file")/stat"
    done | awk '{ sum += $14 + $15 } END { print sum }'
}

are_idle() {
    time_before=$(processor_time)
    sleep 0.1
    [ $(($(processor_time) - time_before)) -le 1 ]
}

# read_hot SERVER [SECONDS]: Set $rate from one run, and note its errors. All threads
# of wrk have equally many connections, so an odd number of clients gets one thread.
read_hot() {
    run_wrk "$1" hot "$clients" $((2 - clients % 2)) "${2:-$run_seconds}"
    figure errors >>"$dir/errors.$1"

    # A node may still work on requests that wrk has abandoned at its end. That
    # would slow down the next run.
    wait_for are_idle
}

# examine NODE [WORDS]: Add the node's errors and its peak memory to the row, and compare
# every byte of its values. A read that waits gets its 503 only after three seconds,
# so the errors need a run that is longer than those of the pairs.
examine() {
    status_directory=/proc/$(pid "server$1")
    echo 5 >"$status_directory/clear_refs" # The peak starts again from the present size.
    read_hot "$1" 7
    record "reads/s, $label" "Errors${2-}" "$(awk '{ sum += $1 } END { print sum }' "$dir/errors.$1")"
    record "reads/s, $label" "Peak MiB${2-}" \
        "$(awk '/^VmHWM/ { print $2 / 1024 }' "$status_directory/status")"

    served=$(http "$(url "$1")/bench-[00000001-$keys]" | cksum)
    [ "$served" = "$(cat "$dir"/www/* | cksum)" ] || fail "node $1 has sent wrong values"
}

# ---- One node beside nginx.

# nginx is server 17 with sendfile, and server 18 without. It runs as a single
# process, which is its one worker. It ignores "user" unless we are root.
start_nginx() {
    cat >"$dir/nginx.conf" <<END
daemon off;
master_process off;
user root root;
pid nginx.id;
error_log stderr;
events { worker_connections $((2 * clients + 100)); }
http {
    access_log off;
    root www;
    open_file_cache max=1000;
    keepalive_requests 1000000000;
    $(printf '%s_temp_path nginx.tmp; ' client_body proxy fastcgi uwsgi scgi)
    server { listen 127.0.0.1:$((PORT + 17)); sendfile on; tcp_nopush on; }
    server { listen 127.0.0.1:$((PORT + 18)) backlog=4096; sendfile off; }
}
END
    launch nginx nginx -p "$(realpath "$dir")/" -c nginx.conf
    wait_for http --head "$(url 18)/bench-00000001"
}

# Which setting is better depends on the load, so each pair tries both.
run_nginx() {
    read_hot 17
    sendfile_rate=$rate
    read_hot 18
    rate=$(printf '%s\n' "$sendfile_rate" "$rate" | sort -g | tail -n 1)
    ! grep -qvx 0 "$dir/errors.17" "$dir/errors.18" ||
        fail "reads from nginx have failed: $(tail -n 1 "$dir/nginx.out")"
}

case_hot() {
    for kind in ${READS:-64/4K 64/16K 500/60K 8/1M 256/1M 200/16M 8/1M/64}; do
        begin 1
        start_estoraje 1
        prepare_load "$kind"
        start_nginx
        compare "reads/s, $label" hot "$clients" estoraje nginx
        examine 1
    done
}

# ---- Five nodes, of which $replica has a copy of the value, and $remote has none.

has_copy() { http "$(url 1)/_nodes/$2" | grep -qw "node$1"; }

# choose_nodes KEY
choose_nodes() {
    for n in $nodes; do
        if has_copy "$n" "$1"; then replica=$n; else remote=$n; fi
    done
}

# store_other_key BYTES: Print the URL of a new key of which $remote has no copy.
store_other_key() {
    number=1
    while has_copy "$remote" "other-$1-$number"; do
        number=$((number + 1))
    done
    other_url=$(url "$remote")/other-$1-$number
    head -c "$1" /dev/urandom | http --data-binary @- "$other_url" ||
        fail "cannot store $other_url"
    echo "$other_url"
}

run_without_a_copy() { read_hot "$remote"; }
run_with_a_copy() { read_hot "$replica"; }

# ---- Requests that need no value. wrk would wait for the body of a HEAD, so curl
# is the client.

# time_requests STATUS URL [OPTION...]: Set $rate from 200 requests in a row.
time_requests() {
    expected=$1
    target=$2
    shift 2
    http -o /dev/null -w '%{http_code} %{time_total}\n' "$@" "$target#[1-200]" \
        >"$dir/times" || fail "curl has failed on $target"
    ! grep -qv "^$expected " "$dir/times" || fail "$target does not respond with $expected"
    rate=$(awk '{ sum += $2 } END { print NR / sum }' "$dir/times")
}

run_this_request() {
    case $1 in
    head) time_requests 200 "$hot_url" --head ;;
    unchanged) time_requests 304 "$hot_url" -H "If-None-Match: $etag" ;;
    esac
}
run_a_read_of_1_KiB() { time_requests 200 "$small_url"; }

# ---- Slow clients.

# One curl has at most 300 transfers under way, so each hundred gets its own.
start_slow_clients() {
    for from in $(seq 1 100 "$clients"); do
        to=$((from + 99 < clients ? from + 99 : clients))
        launch "slow$from" curl -q --silent --no-progress-meter --noproxy '*' \
            --parallel --parallel-immediate --parallel-max 100 --limit-rate 2000000 \
            --max-time "$TIMEOUT" -o /dev/null -w '%{http_code} %{size_download}\n' \
            "$hot_url#[$from-$to]"
    done
}

has_slow_clients() {
    for file in "$dir"/slow*.pid; do
        [ ! -d "/proc/$(cat "$file")" ] || return 0
    done
    return 1
}

# probe URL FILE: Append the status and the seconds of one read.
probe() { http -o /dev/null -w '%{http_code} %{time_total}\n' "$1" >>"$2" || true; }
longest_ms() { awk '{ print 1000 * $2 }' "$1" | sort -g | tail -n 1; }

# Each client downloads the value once. Meanwhile, we read two other keys, since a
# node may let a large value wait where it serves a small one.
measure_slow_clients() {
    rm -f "$dir"/slow*.out "$dir"/probes.*
    start_slow_clients
    while :; do
        probe "$small_url" "$dir/probes.small"
        probe "$large_url" "$dir/probes.large"
        has_slow_clients || break
        sleep 0.1
    done
    rm "$dir"/slow*.pid

    row="$label at 2 MB/s"
    complete=$(cat "$dir"/slow*.out | grep -cx "200 $value_bytes") || true
    record "$row" Errors $((clients - complete))
    record "$row" 'Errors of other keys' "$(cat "$dir"/probes.* | grep -cv '^200 ')"
    record "$row" 'Longest read of 1 KiB in ms' "$(longest_ms "$dir/probes.small")"
    record "$row" 'Longest read of 1 MiB in ms' "$(longest_ms "$dir/probes.large")"
}

# The slow clients, HEAD and the 304 get the value of the last load.
case_remote() {
    begin 5
    start_estoraje 5
    choose_nodes bench-00000001
    for kind in ${READS:-60/1K 64/16K 200/16M}; do
        prepare_load "$kind"
        [ "$keys" = 1 ] || fail "the case remote reads one key, but $kind asks for $keys"
        compare "reads/s, $label" hot "$clients" without_a_copy with_a_copy
        examine "$remote" ' without a copy'
        examine "$replica" ' with a copy'
    done
    end_table

    hot_url=$(url "$remote")/bench-00000001
    small_url=$(store_other_key "$KIB")
    large_url=$(store_other_key "$MIB")
    for _ in $(seq "$ROUNDS"); do
        measure_slow_clients
    done
    end_table

    etag=$(http --head "$hot_url" | grep -Pio '^ETag: \K[^\r]*')
    compare "HEAD on $value_size without a copy in ms" head 1 this_request a_read_of_1_KiB
    compare "304 on $value_size without a copy in ms" unchanged 1 this_request a_read_of_1_KiB
}
