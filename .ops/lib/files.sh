# shellcheck shell=bash disable=SC2016 # awk expands the quoted variables.
# What put and get share: local files, and the pieces of large ones. The worker's link `tree`
# leads to the local tree, so the jobs name its files as tree/NAME.

PIECE_BYTES=$((16 << 20))

# scan_tree: Print "KIND NAME BYTES STAMP [TARGET]" for all that is in `tree`, sorted by name.
# KIND is directory, file, program, link or other. Any change to a file changes its STAMP.
scan_tree() {
    find tree/ -mindepth 1 -printf '%y,%m,%s,%T@:%C@,%P\0%l\0' | encode | run_awk '
        BEGIN { KINDS["d"] = "directory"; KINDS["f"] = "file"; KINDS["l"] = "link" }
        {
            split($0, facts, ",")
            name = $0
            sub("^[^,]*,[^,]*,[^,]*,[^,]*,", "", name)
            kind = facts[1] in KINDS ? KINDS[facts[1]] : "other"
            if (kind == "file" && int(facts[2] / 100) % 2 == 1) kind = "program"
            getline target
            print kind, name, (kind == "directory" ? "0 -" : facts[3] " " facts[4]), target
        }' | sort -k 2,2
}

# sum_files: Read the canonical paths of files, and print the SHA-256 of each. Some versions of
# sha256sum change the names that they print, so we go by the order of its lines.
sum_files() { decode | xargs -0 -r sha256sum -- | run_awk '{ sub(/^\\/, ""); print substr($0, 1, 64) }'; }

# find_wrong_files FILE: Its lines are "PATH SUM ...". Print those whose files have another sum.
find_wrong_files() {
    cut -d ' ' -f 1 "$1" | sum_files >found-sums
    paste -d ' ' found-sums "$1" | run_awk '$1 "" != $3 { print substr($0, 66) }'
}

# check_list LIST PLACE
check_list() { SHOWN=$(show "$2") run_awk check-list.awk "$1"; }

# count_pieces BYTES
count_pieces() { echo $((($1 + PIECE_BYTES - 1) / PIECE_BYTES)); }

# copy_piece FILE NUMBER COPY: The dd of the Rust coreutils takes only names in UTF-8.
copy_piece() {
    local block_bytes=$((256 << 10))
    local blocks=$((PIECE_BYTES / block_bytes))
    dd of="$3" bs=$block_bytes skip=$(($2 * blocks)) count=$blocks iflag=fullblock status=none <"$1"
}

# Both of these functions print the bytes that they transfer, for a sha256sum. They print each
# piece in the background, so that it is summed while the next one travels. Each piece gets a new
# file, because ext4 sends a file that has been overwritten to the disk at once.

# send_pieces FILE PIECES COUNT: Store a file below the key PIECES. Two pieces travel at a time.
send_pieces() {
    local number key printer='' senders=()
    for ((number = 0; number < $3; number++)); do
        progress "piece $((number + 1)) of $3"
        printf -v key '%s/%04d' "$2" $number
        if ((number >= 2)); then wait "${senders[number - 2]}"; fi
        copy_piece "$1" $number piece-$number
        exec 4<piece-$number
        { request "$key" reply-$number --upload-file piece-$number; rm piece-$number reply-$number; } &
        senders+=($!)
        if [[ $printer ]]; then wait "$printer"; fi
        cat <&4 &
        printer=$!
    done
    exec 4<&-
    for number in "${senders[@]: -2}" "$printer"; do wait "$number"; done
}

# receive_pieces PIECES FIRST COUNT COPY: Fetch the pieces below that key, from the number FIRST on,
# and also append them to the file COPY.
receive_pieces() {
    local number key status helper helpers=()
    for ((number = $2; number < $3; number++)); do
        progress "piece $((number + 1)) of $3"
        printf -v key '%s/%04d' "$1" $number
        status=$(ask '200 404' "$key" piece-$number)
        if [[ $status == 404 ]]; then fail "the piece $(show "$key") is missing"; fi
        for helper in "${helpers[@]}"; do wait "$helper"; done
        exec 4<piece-$number
        cat <&4 &
        helpers=($!)
        { cat piece-$number >>"$4"; rm piece-$number; } &
        helpers+=($!)
    done
    exec 4<&-
    for helper in "${helpers[@]}"; do wait "$helper"; done
}
