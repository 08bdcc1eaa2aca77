# shellcheck shell=bash disable=SC2016 # awk expands the quoted variables.
# estoraje-files put, for a tree. The opening comment of that command says why these steps are safe.

# ---- The list of a tree.

# describe_links SCAN: Print the entry of each link. We keep its target if get would accept that.
# Otherwise, as for an absolute one, we take the shortest way to the same place.
describe_links() {
    local verdict name target link
    run_awk 'FNR == NR { kinds[$2] = $1; next }
        $1 == "link" { print (stays_inside($2, $5, kinds) ? "keep" : "resolve"), $2, $5 }' "$1" "$1" >links
    while read -r verdict name target; do
        if [[ $verdict == resolve ]]; then
            printf -v link 'tree/%b' "${name//%/\\x}"
            target=$(realpath -mz --relative-base=tree --relative-to="${link%/*}" -- "$link" | encode)
        fi
        if [[ $target == /* ]]; then
            fail "the link ./${link#tree/} leads out of the tree; remove it, or pack the tree with tar"
        fi
        echo "link $name $target"
    done <links
}

# describe_tree SCAN: Print the list of the local tree.
describe_tree() {
    run_awk '$1 == "other" { die("./" decode($2) " is neither a file, a directory nor a link") }
        is_file() { print "tree/" $2 }' "$1" >paths
    describe_links "$1" >link-entries
    sum_files <paths >sums
    run_awk '$1 == "directory" { print $1, $2 }
        is_file() { getline sum <"sums"; print $1, $2, $3, sum ($3 > PIECE_BYTES ? " /sum-" sum : "") }
        ' "$1" | sort -k 2,2 - link-entries >entries

    run_awk 'is_file() { bytes += $3 } END { print "estoraje tree 1", bytes + 0, time }' time="$EPOCHREALTIME" entries
    cat entries
    if [[ -s link-entries ]]; then run_awk copies.awk entries; fi
    echo end
}

# check_limits PLACE CLAIM: Refuse a tree that the store would refuse halfway.
check_limits() {
    local key
    run_awk '{ add_keys(place, sizes); bytes += length($0) + 1 }
        END {
            if (bytes > PIECE_BYTES) die("the list of the tree has over 16 MiB; pack the tree with tar")
            sizes[claim]
            for (key in sizes) if (length(key) > 1024) print key
        }' place="$1" claim="$2" list >long-keys
    while read -r key; do
        if ! can_be_key "$key"; then fail "a key has over 1,024 bytes; shorten the URL or the name: $key"; fi
    done <long-keys
}

# check_tree_unchanged SCAN ADVICE
check_tree_unchanged() {
    scan_tree >later-scan
    ADVICE=$2 run_awk '{ count[$0]++; names[$0] = $2 }
        END {
            for (line in count)
                if (count[line] == 1) die("./" decode(names[line]) " has changed meanwhile; " ENVIRON["ADVICE"])
        }' "$1" later-scan
}

# ---- The claim of a tree.

# look_at PLACE: Write what `inspect_around` prints into the file `layouts`, and the keys below the
# place into `present`. Each start of curl costs as much as a hundred small files, so we use only one.
look_at() {
    inspect_around "$1" "GET ?list&sizes&prefix=$1/ 0 listing" >layouts
    read_listing listing >present
}

# find_obstacle PLACE ID [CLAIM]: After `look_at`, print why the tree in `list` may not be stored
# there, if it may not. CLAIM is our own.
#
# We list the claims after the keys. A put of the same tree stores its claim before its files,
# so if we have seen one of its files, we also see its claim. If we have seen no key but our own
# claim, we need not ask again.
find_obstacle() {
    local place=$1 id=$2 shown keys layouts advice='choose another URL, or remove it with estoraje-files rm'
    shown=$(show "$place")
    layouts=$(<layouts)
    keys=$(run_awk 'NR > 2 { exit } { print $1 }' present)
    if [[ $keys != "${3-}" ]]; then list_keys "$place//"; fi >claims

    if has "$layouts" inside; then
        describe_inside "$place" "$layouts"
    elif has "$layouts" plain || has "$layouts" file; then
        echo "$shown has a file or a key already; $advice"
    elif has "$layouts" foreign; then
        echo "the key $shown/ exists, and is not ours; choose another URL"
    elif has "$layouts" old-tree || { has "$layouts" tree && [[ $layouts != *"tree $id"* ]]; }; then
        echo "$shown has another tree, which is never overwritten; $advice"
    else
        if has "$layouts" tree; then echo "$place/" >>claims; fi
        find_obstacle_below "$@"
    fi
}

# find_obstacle_below PLACE ID [CLAIM]: Go on with the files `claims` and `present`. If the tree is
# complete, `claims` has its list too. Any other claim is then from a put that has lost.
find_obstacle_below() {
    local obstacle place kind
    : >others
    obstacle=$(SHOWN=$(show '') run_awk '
        FILENAME == "list" { add_keys(place, needed); next }
        FILENAME == "claims" {
            if ($1 == place "/") is_complete = is_claimed = 1
            else if (index($1, place "//tree-" id "-") == 1) is_claimed = is_claimed || $1 != ours
            else if (belongs_to($1, place) && $1 !~ "//sum-[^/]*/[0-9]+$") has_rival = 1
            next
        }
        $1 in needed { if (owner_of($1) == "") taken = $1; next }
        $1 != place "/" && !belongs_to($1, place) { print >"others" }
        END {
            if (has_rival && !is_complete)
                print "another put is running at " ENVIRON["SHOWN"] place ", or has failed there;",
                    "choose another URL, or remove what it has stored with estoraje-files rm"
            else if (taken != "" && !is_claimed)
                print "the key " ENVIRON["SHOWN"] taken " exists, and a tree overwrites nothing; choose another URL"
        }' place="$1" id="$2" ours="${3-}" list claims present)

    # A folder of builds must not become a tree, or nobody could add or remove a build.
    if [[ -z $obstacle && -s others ]]; then
        survey others >neighbors
        if read -r place kind _ <neighbors; then obstacle="$(show "$place") has a $kind already; choose another URL"; fi
    fi
    echo "$obstacle"
}

# stake_claim PLACE ID CLAIM: Store our claim, and withdraw it if anything has come before it.
stake_claim() {
    local obstacle
    store_claim "$3" list
    look_at "$1"
    obstacle=$(find_obstacle "$1" "$2" "$3")
    if [[ $obstacle ]]; then
        delete "$3"
        fail "$obstacle"
    fi
}

# give_up_tree PLACE CLAIM: An rm has taken our claim, and we may have stored files after it.
# Unless another put has come, we claim those again, so that the next put or rm knows them as ours.
give_up_tree() {
    local claims
    claims=$(list_keys "$1//tree-")
    if [[ -z $claims ]]; then store_claim "$2" list; fi
    fail 'the claim of this put has gone, as after an rm; run this or rm again'
}

# check_tree_claim PLACE CLAIM
check_tree_claim() {
    local status
    status=$(ask '200 404' "$2" reply --head)
    if [[ $status == 404 ]]; then give_up_tree "$1" "$2"; fi
}

# ---- The files of a tree.

# find_wrong_keys JOBS: Each job fetches a key, and has the right sum in the place of its file.
# Print the keys that have another. TMPDIR needs room for only one batch.
find_wrong_keys() {
    local batches batch
    batches=$(split_jobs "$1")
    for batch in $batches; do
        progress "verifying file ${batch##*.}"
        mkdir fetched
        run_awk '{ print $1, $2, $3, "fetched/" NR >"fetches"; print "fetched/" NR, $4, $2 }' "$batch" >expected
        run_batch fetches
        find_wrong_files expected | cut -d ' ' -f 3
        rm -r fetched
    done
}

# send_small_files PLACE CLAIM: Store those that are missing or wrong.
send_small_files() {
    local batches batch
    run_awk 'is_file() && NF == 4 { files[$2] = $3 " " $4 " tree/" $2; print place "/" $2, files[$2] }
        $1 == "copy" { print place "/" $2, files[$3] }' place="$1" list >small
    run_awk 'FILENAME == "present" { sizes[$1] = $2; next }
        $1 in sizes && sizes[$1] == $2 { print "GET", $1, $2, $3 }' present small >checks
    find_wrong_keys checks >wrong
    run_awk 'FILENAME == "checks" { is_right[$2]; next }
        FILENAME == "wrong" { delete is_right[$1]; next }
        !($1 in is_right) { print "PUT", $1, $2, $4 }' checks wrong small >untyped
    add_types untyped | sort -s -k 5 >uploads

    batches=$(split_jobs uploads)
    for batch in $batches; do
        progress "storing file ${batch##*.}"
        if [[ $batch != *.1 ]]; then check_tree_claim "$1" "$2"; fi
        run_batch "$batch"
    done
}

# send_large_files PLACE CLAIM: Store those that lack a piece, or have another sum.
send_large_files() {
    local state name bytes sum pieces file count found
    run_awk 'FILENAME == "present" { sizes[$1] = $2; next }
        is_file() && NF == 5 && !is_seen[$5]++ {
            split("", needed)
            add_keys(place, needed)
            state = "present"
            for (key in needed) if (sizes[key] + 0 != needed[key]) state = "missing"
            print state, $2, $3, $4, place "/" $5
        }' place="$1" present list >large
    while read -r state name bytes sum pieces; do
        count=$(count_pieces "$bytes") found=''
        if [[ $state == present ]]; then found=$(receive_pieces "$pieces" 0 "$count" /dev/null | sha256sum); fi
        if [[ $found == "$sum "* ]]; then continue; fi
        check_tree_claim "$1" "$2"
        printf -v file 'tree/%b' "${name//%/\\x}"
        send_pieces "$file" "$pieces" "$count" >/dev/null
    done <large
}

# complete_tree PLACE ID CLAIM: Store the list, if our claim and all our keys are still there.
complete_tree() {
    local place=$1 id=$2 claim=$3 layouts
    check_tree_unchanged scan 'remove what is stored with estoraje-files rm, and run this again' &
    layouts=$(inspect "$place" "GET ?list&sizes&prefix=$place/ 0 listing")
    read_listing listing >stored
    wait $!
    if [[ $(<stored) != *"$claim "* ]]; then give_up_tree "$place" "$claim"; fi
    check_stored "$place" stored
    case $layouts in
    "tree $id") ;;
    '' | old-file*) store_list "$place" "$layouts" ;; # That checksum is one of our files.
    *) fail "another writer has stored something else at $(show "$place") meanwhile" ;;
    esac
    check_tree_claim "$place" "$claim"
}

# put_tree PATH PLACE
put_tree() {
    local place=$2 id claim obstacle older_claims
    ln -s -- "$1" tree
    scan_tree >scan
    if [[ ! -s scan ]]; then fail "$1 has no files"; fi

    # This first look keeps an ordinary refusal from writing anything.
    look_at "$place" &
    describe_tree scan >list
    wait $!
    id=$(id_of list)
    claim=$place//tree-$id-$(random_name)
    {
        check_tree_unchanged scan 'run this again'
        check_list list "$place"
        check_limits "$place" "$claim"
    } &
    obstacle=$(find_obstacle "$place" "$id")
    wait $!
    if [[ $obstacle ]]; then fail "$obstacle"; fi

    stake_claim "$place" "$id" "$claim"
    older_claims=$(run_awk 'index($1, same) == 1 && $1 != ours' same="${claim%-*}" ours="$claim" claims)
    send_small_files "$place" "$claim"
    send_large_files "$place" "$claim"
    complete_tree "$place" "$id" "$claim"

    # Each claim is a whole list, so a tree that is put again and again keeps only one.
    if [[ $older_claims ]]; then delete "$claim"; fi
    progress ''
    echo "stored $(wc -l <paths) files below $(show "$place")/"
    if [[ -f tree/index.html ]]; then echo "open $(show "$place")/index.html"; fi
}
