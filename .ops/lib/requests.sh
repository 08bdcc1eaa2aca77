# shellcheck shell=bash disable=SC2154 # The command sets $lib and $origin.
# The requests of a worker to the store at $origin. A request that may work later is repeated
# for half a minute. Its body always comes from a file, which can be read again.

PAUSES=(0.1 0.2 0.4 0.8 1.5 3 3 3 3 3 3 3 3 3)

# One process of curl runs a batch of transfers, up to 50 at a time. A node makes readers wait
# once they ask for about 100 MiB, so a batch has less than that.
BATCH_BYTES=$((64 << 20))
BATCH_JOBS=2000

# The functions that each of our awk programs can use.
AWK_LIBRARY=$(<"$lib/names.awk")$'\n'$(<"$lib/lists.awk")

# run_awk PROGRAM [ARGUMENT...]: PROGRAM is a text, or the name of a file beside this one.
# An argument is a file, or NAME=VALUE, which sets a variable for the files after it.
run_awk() {
    local program=$1
    if [[ $program == *.awk ]]; then program=$(<"$lib/$program"); fi
    awk "$AWK_LIBRARY"$'\n'"$program" "${@:2}"
}

# encode: Turn names that end with NUL into lines with their canonical forms.
encode() { sed -z 's/%/%25/g; s/\n/%0A/g' | tr '\0' '\n' | run_awk '{ print canonical($0) }'; }

# decode: Do the opposite.
decode() { run_awk '{ printf "%s%c", decode($0), 0 }'; }

# can_be_key KEY: Return true if it has at most 1,024 bytes, as a node counts them.
can_be_key() {
    local counted=${1//%2[146789AB]/x}
    counted=${counted//%3B/x}
    ((${#counted} <= 1024))
}

# ---- One request.

# attempt URL OUTPUT [OPTION...]: Send a request once, and print "CODE STATUS MESSAGE", with
# curl's exit code. The body of the response goes to OUTPUT, and its head to the file `headers`.
attempt() {
    local result code=0
    result=$(exec_curl "$1" --silent --output "$2" --dump-header headers \
        --write-out '%{http_code} %{errormsg}' "${@:3}") || code=$?
    echo "$code ${result:-000 }"
}

# header NAME FILE: Print the value of a header.
header() { sed -n "s/^$1: *\([^\r]*\).*/\1/Ip" "$2"; }

# fail_request URL OUTPUT RESULT
fail_request() {
    local shown reason
    shown=$(show_url "$1")

    # A password like 12/ab looks like a port and a path, so we hide all before an @.
    if [[ ! -e answered && $shown == *@* ]]; then shown=...@${shown##*@}; fi
    case $3 in
    23\ *) fail "cannot write $(realpath -m -- "$2"); no space may be left there, or in ${work%/*}" ;;
    26\ *) reason='its file has changed meanwhile, or cannot be read' ;;
    *) reason=$(explain "$@") ;;
    esac
    fail "$shown: $reason"
}

# pause_or_fail TRIES SINCE URL OUTPUT RESULT: A request has failed that often, since that value
# of $SECONDS. Wait before the next try, or fail if there should be none.
pause_or_fail() {
    local tries=$1 since=$2 limit=0
    shift 2
    case $3 in
    0\ 50[234]\ * | 22\ 50[234]\ *) limit=${#PAUSES[@]} ;;

    # The connection has broken, or there is none. If the store has never answered, then
    # the URL is probably wrong, and the user should hear of that soon.
    [67]\ * | 1[68]\ * | [23][58]\ * | 5[256]\ * | 92\ *)
        if [[ -e answered ]]; then limit=${#PAUSES[@]}; elif ((SECONDS - since < 4)); then limit=4; fi
        ;;
    esac

    # Each try at a frozen node takes over a minute.
    if ((tries > limit || (tries > 1 && SECONDS - since > 120))); then fail_request "$@"; fi
    sleep "${PAUSES[tries - 1]}"
}

# ask STATUSES PATH OUTPUT [OPTION...]: Send a request until it gets one of those statuses,
# and print that.
ask() {
    local statuses=$1 url=$origin/$2 output=$3 since=$SECONDS tries result code status
    shift 3
    for ((tries = 1; ; tries++)); do
        result=$(attempt "$url" "$output" "$@")
        read -r code status _ <<<"$result"
        if [[ $status != 000 ]]; then : >answered; fi
        if [[ ($code == 0 || $code == 22) && $statuses == *"$status"* ]]; then break; fi
        pause_or_fail "$tries" "$since" "$url" "$output" "$result"
    done
    echo "$status"
}

# request PATH OUTPUT [OPTION...]: The status must be 200.
request() { ask 200 "$@" >/dev/null; }

# delete KEY
delete() { request "$1" reply -X DELETE; }

# read_listing FILE: Print the lines of a listing with sizes as "KEY BYTES".
read_listing() {
    run_awk '!/^[0-9]+ [^ ]+$/ { die("the URL does not lead to a store; its listing is malformed") }
        { print canonical($2), $1 }' "$1"
}

# list_keys PREFIX [LIMIT]: Print "KEY BYTES" for each key with that prefix.
list_keys() {
    if ! can_be_key "$1"; then return; fi
    request "?list&sizes${2:+&limit=$2}&prefix=$1" listing
    read_listing listing
}

# list_key KEY: Print "KEY BYTES" if it exists. It sorts before all other keys that begin with it.
list_key() { list_keys "$1" 1 | run_awk '$1 == key ""' key="$1" -; }

# ---- Many requests. A process for each would take far longer than the transfers.
#
# A *job* is a line "METHOD PATH BYTES FILE [TYPE]". FILE is canonical, or - for a DELETE.

# split_jobs JOBS: Write the batches of a file of jobs, and print their names.
split_jobs() {
    run_awk 'NR == 1 || count == most_jobs || bytes + $3 > most_bytes {
            if (NR > 1) close(batch)
            print batch = FILENAME "." NR
            count = bytes = 0
        }
        { count++; bytes += $3; print >batch }' most_jobs=$BATCH_JOBS most_bytes=$BATCH_BYTES "$1"
}

# run_job METHOD PATH BYTES FILE [TYPE]: Run one job, and print its path if it gets 404.
run_job() {
    local file status
    printf -v file %b "${4//%/\\x}"
    case $1 in
    GET) status=$(ask '200 404' "$2" "$file") ;;
    HEAD) status=$(ask '200 404' "$2" "$file" --head) ;;
    PUT) status=$(ask 200 "$2" reply --upload-file "$file" --header "Content-Type:${5-}") ;;
    DELETE) status=$(ask 200 "$2" reply -X DELETE) ;;
    esac
    if [[ $status == 404 ]]; then echo "$2"; fi
}

# run_batch JOBS: Run the jobs side by side, and print the path of each that gets 404.
#
# Some versions of curl exit with 0 although a transfer has failed. So a job counts as done only
# if curl has printed its success. Of those that are left, we run one alone, which waits until
# the store works again, or fails with the reason. Then we try the others again.
run_batch() {
    local pending=$1 job options
    options=$(curl_options "$origin")
    while [[ -s $pending ]]; do
        OPTIONS=$options ORIGIN=$origin run_awk curl-config.awk "$pending" >config
        curl -q --silent --no-progress-meter --parallel --parallel-immediate --fail-early \
            --config config >results || :
        : >failed
        ORIGIN=$origin run_awk '
            FILENAME == "results" { if ($1 == "0" && $5 == ".") { status[$4] = $2; bytes[$4] = $3 }; next }
            { url = ENVIRON["ORIGIN"] "/" $2 }
            status[url] == 404 && ($1 == "GET" || $1 == "HEAD") { print $2; next }
            status[url] != 200 || ($1 == "GET" && bytes[url] < $3) { print >"failed" }' results "$pending"
        if [[ ! -s failed ]]; then break; fi
        read -r -a job <failed
        run_job "${job[@]:0:4}" "${job[*]:4}"
        tail -n +2 failed >pending
        pending=pending
    done
    if [[ -s $1 ]]; then : >answered; fi
}

# run_jobs JOBS: Run all jobs of a file, and print the path of each that gets 404.
run_jobs() {
    local batches batch
    batches=$(split_jobs "$1")
    for batch in $batches; do
        if [[ $batch != *.1 ]]; then progress "transfer ${batch##*.}"; fi
        run_batch "$batch"
    done
}

# delete_all KEYS: Delete each key that is the first word of a line in that file.
delete_all() {
    run_awk '{ print "DELETE", $1, 0, "-" }' "$1" >deletes
    run_jobs deletes
}
