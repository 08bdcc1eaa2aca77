# shellcheck shell=sh disable=SC2034,SC2154 # bench.sh shares our variables.
# The case "commands", which times estoraje-files and estoraje-restore. Each run sets $rate to the
# inverse of its seconds, and begins with a disk that is idle.

OLD_RELEASE=adc7c03 # 6.3, whose commands are shell scripts.
run_count=0

# time_once COMMAND...
time_once() {
    rm -rf "$dir/out"
    sync --file-system "$dir"
    timed "$@" >"$dir/said" 2>&1 || fail "$1 has failed: $(tail -n 1 "$dir/said")"
    rate=$(calculate "1 / $seconds")
}

# time_files DIRECTORY VERB SAMPLE: Time the estoraje-files of that directory. A put goes to a new URL.
time_files() {
    run_count=$((run_count + 1))
    if [ "$2" = get ]; then
        time_once "$1/estoraje-files" get "$(url "$entry")/$3" "$dir/out"
    else
        time_once "$1/estoraje-files" put "$dir/$3" "$(url "$entry")/new$run_count"
        .ops/estoraje-files rm "$(url "$entry")/new$run_count" >/dev/null
    fi
}

run_the_command() { time_files .ops "$@"; }
run_version_6_3() { time_files "$dir/old/.ops" "$@"; }

# For a large file, curl moves pieces that have been cut before, and verifies nothing.
run_curl() {
    case $2 in
    small) names='[1-600].txt' options=--parallel source=small ;;
    large) names='[00-63]' options='--parallel --parallel-max 4' source=pieces ;;
    esac
    # shellcheck disable=SC2086 # $options is a list.
    if [ "$1" = get ]; then
        time_once http $options --create-dirs -o "$dir/out/#1" "$(url "$entry")/curl/$names"
    else
        time_once http $options -T "$dir/$source/$names" "$(url "$entry")/curl/"
    fi
}

# These variables keep a sha256sum that uses OpenSSL from the processor's instructions for SHA.
run_curl_or_the_sum() {
    run_curl "$@"
    curl_rate=$rate
    time_once env OPENSSL_ia32cap=0:0 OPENSSL_armcap=0 sha256sum "$dir/large"
    rate=$(calculate "$rate < $curl_rate ? $rate : $curl_rate")
}

run_the_restore() { time_once env -C "$dir" "$PWD/.ops/estoraje-restore" -key bench-00000007 backup "$(url 1)"; }
run_that_of_6_3() {
    time_once env -C "$dir" PATH="$PWD:$PATH" old/.ops/estoraje-restore -prefix bench-00000007 backup "$(url 1)"
}

create_samples() {
    mkdir "$dir/small" "$dir/pieces"
    for n in $(seq 600); do head -c $((n * 13)) /dev/urandom >"$dir/small/$n.txt"; done
    head -c $((1024 * MIB)) /dev/urandom >"$dir/large"
    split -b 16M -d "$dir/large" "$dir/pieces/"
}

# compare_files SAMPLE LABEL PEER
compare_files() {
    for verb in put get; do
        [ $verb = put ] || .ops/estoraje-files put "$dir/$1" "$(url "$entry")/$1" >/dev/null
        compare "$verb of $2 in ms" $verb "$1" the_command "$3"
    done
}

case_commands() {
    create_samples
    mkdir "$dir/old"
    git archive $OLD_RELEASE .ops | tar -xC "$dir/old" || fail "git does not have the commit $OLD_RELEASE"
    entry=1
    for count in ${COMMAND_NODES:-1}; do
        begin "$count"
        start_estoraje "$count"
        compare_files small '600 small files' curl
        end_table
        compare_files large '1 GiB' curl_or_the_sum
        end_table
        compare_files small '600 small files' version_6_3
        compare_files large '1 GiB' version_6_3
        end_table
    done
    rm -r "$dir/large" "$dir/pieces"

    begin 1
    start_estoraje 1
    fill 1 100000 10000
    http -o "$dir/backup" "$(url 1)/_export"
    compare 'restore of one key from 1 GB in ms' - - the_restore that_of_6_3
}
