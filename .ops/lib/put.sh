# shellcheck shell=bash disable=SC2016,SC2154 # awk expands the quoted variables, and the command sets $origin.
# estoraje-files put. The opening comment of that command says why these steps are safe.

TYPES=/etc/mime.types

# ---- For files and trees.

# add_types JOBS: Print those uploads with the types of their keys. Text gets the charset UTF-8
# if it is valid as that. Other text gets none, so that a page can name its own.
add_types() {
    local tail=$'[\x80-\xbf]' character
    character=$'[^\x80-\xff]|[\xc2-\xdf]'$tail$'|(\xe0[\xa0-\xbf]|[\xe1-\xec\xee\xef]'$tail$'|\xed[\x80-\x9f])'$tail
    character+=$'|(\xf0[\x90-\xbf]|[\xf1-\xf3]'$tail$'|\xf4[\x80-\x8f])'$tail$tail

    run_awk 'BEGIN {
            types["log"] = "text/plain"
            while ((getline <"'$TYPES'") > 0)
                for (i = /^#/ ? 0 : NF; i > 1; i--)
                    if (!($i in types)) types[$i] = $1
        }
        { print $0, match($2, "[.][^./]*$") ? types[tolower(substr($2, RSTART + 1))] : "" }' "$1" >typed

    # grep prints how many lines of each file are invalid. It exits with 1 if none is.
    run_awk '$5 ~ "^text/" { print $4 }' typed | decode |
        xargs -0 -r "$BASH" -c 'grep -achvxE -e "$0" -- "$@" || [ $? = 1 ]' "($character)*" >invalid-lines
    run_awk '$5 ~ "^text/" {
            if ((getline count <"invalid-lines") <= 0) die("grep has failed")
            if (count == 0) $5 = $5 "; charset=utf-8"
        }
        { print }' typed
}

# store_claim KEY FILE
store_claim() { request "$1" reply --upload-file "$2" --header 'Content-Type: text/plain'; }

# store_list PLACE LAYOUTS: Store the file `list`. LAYOUTS is what `inspect` has just seen.
#
# A write without an answer may have been applied, and another put may have replaced the list
# since. Repeating the write would then bring back a version whose pieces that put has freed.
store_list() {
    local url=$origin/$1/ since=$SECONDS tries result id layouts
    id=$(id_of list)
    for ((tries = 1; ; tries++)); do
        # To a URL with a final slash, --upload-file would append the file's name.
        result=$(attempt "$url" reply -X PUT --data-binary @list --header 'Content-Type: text/plain')
        if [[ $result == '0 200 '* ]]; then return; fi
        pause_or_fail "$tries" "$since" "$url" reply "$result"
        layouts=$(inspect "$1")
        if [[ $layouts == *" $id"* ]]; then return; fi
        if [[ $layouts != "$2" ]]; then fail "another writer has changed $(show "$1") meanwhile"; fi
    done
}

# refuse_inside_tree KEY
refuse_inside_tree() {
    local tree
    tree=$(find_enclosing_tree "$1")
    if [[ $tree ]]; then fail "$(show "$1") is inside the tree $(show "$tree"), which stays as it is"; fi
}

# ---- A file.

# stamp_of FILE: Print its size, and whatever else a change to it would change.
stamp_of() { stat -c '%s %i %y %z' -- "$1"; }

# check_unchanged FILE STAMP
check_unchanged() {
    local stamp
    stamp=$(stamp_of "$1")
    if [[ $stamp != "$2" ]]; then fail "$1 has changed meanwhile; run this again"; fi
}

# inspect_for_file PLACE: Print what `inspect` does, but fail if a file would harm a tree.
inspect_for_file() {
    local layouts claims
    refuse_inside_tree "$1"
    claims=$(list_keys "$1//tree-")
    layouts=$(inspect "$1")
    if [[ $claims ]] || has "$layouts" tree || has "$layouts" old-tree; then
        fail "$(show "$1") has a tree; choose another URL, or remove it with estoraje-files rm"
    fi
    echo "$layouts"
}

# inspect_for_large_file PLACE: Our list must not overwrite another program's key either.
inspect_for_large_file() {
    local layouts
    layouts=$(inspect_for_file "$1")
    if has "$layouts" foreign; then fail "the key $(show "$1/") exists, and is not ours; choose another URL"; fi
    echo "$layouts"
}

# retire_other_layouts PLACE OURS LAYOUTS: We have stored a file in the layout OURS. Delete the key
# that makes any other layout valid, but only if that is still as it was before our write. Otherwise,
# a small and a large put could each delete what the other has just stored.
retire_other_layouts() {
    local layouts layout version
    layouts=$(inspect "$1")
    while read -r layout version; do
        case $layout in "$2" | foreign | '') continue ;; esac
        if [[ $3 != *"$layout $version"* ]]; then
            fail "another writer has stored something else at $(show "$1") meanwhile; run this again"
        fi
        case $layout in
        plain) delete "$1" ;;
        file) delete "$1/" ;;
        old-file) delete "$1/checksum" ;;
        esac
    done <<<"$layouts"
}

# named_pieces LAYOUTS: Print the PIECES of the file that `inspect` has just seen, and then those of
# any version before it.
named_pieces() {
    local old_file
    if has "$1" file; then run_awk '$2 == "." || $1 == "previous" { print $NF }' found-list; fi
    old_file=$(version_of "$1" old-file)
    if [[ $old_file ]]; then echo "${old_file% *}"; fi
}

# drop_claims PLACE PIECES...: A list has named these pieces, so their puts have nothing left to store.
drop_claims() {
    local pieces
    for pieces in "${@:2}"; do
        if [[ $pieces == /file-* ]]; then delete "$1/$pieces"; fi
    done
}

# free_pieces PLACE [PIECES...]: Delete the pieces that have no claim, and that the list does not name.
# Those of 6.1 and 6.2 never have a claim, so we take only the ones that the caller has seen in a list.
#
# The order of the three reads matters. A put stores its claim before its pieces, and its list before
# it drops the claim. So if we see a piece and later no claim, then we still later see that list or a newer one.
free_pieces() {
    local place=$1 pieces layouts
    for pieces in /file- "${@:2}"; do
        if [[ $pieces == /file- || $pieces =~ ^[0-9a-f]{64}$ ]]; then list_keys "$place/$pieces"; fi
    done >all-pieces
    if [[ ! -s all-pieces ]]; then return; fi
    list_keys "$place//file-" >in-use
    layouts=$(inspect "$place")
    named_pieces "$layouts" | run_awk '{ print place "/" $0 }' place="$place" - >>in-use
    run_awk 'FILENAME == "in-use" { is_kept[$1]; next }
        $1 ~ "/[0-9]+$" && (owner_of($1) == place "" || old_owner_of($1) == place "") && !(parent($1) in is_kept)
        ' place="$place" in-use all-pieces >unneeded
    delete_all unneeded
}

# put_small_file FILE PLACE STAMP NAME: We send a copy, so that a change cannot tear the value.
# NAME is the canonical name of the file, which decides its type.
put_small_file() {
    local job layouts replaced
    copy_piece "$1" 0 value
    check_unchanged "$1" "$3"
    echo "PUT $4 0 value" >upload
    add_types upload >typed-upload
    read -r -a job <typed-upload

    layouts=$(inspect_for_file "$2")
    named_pieces "$layouts" >named
    mapfile -t replaced <named
    run_job PUT "$2" 0 value "${job[*]:4}"
    drop_claims "$2" "${replaced[@]}"
    retire_other_layouts "$2" plain "$layouts"
    free_pieces "$2" "${replaced[@]}"
}

# check_claim KEY: rm deletes the claims last, so a claim that is still there shows that no rm has ended.
check_claim() {
    local status
    status=$(ask '200 404' "$1" reply --head)
    if [[ $status == 404 ]]; then fail "the claim of this put has gone, as after an rm; run this again"; fi
}

# put_large_file FILE PLACE STAMP
put_large_file() {
    local place=$2 bytes=${3%% *} pieces count sum layouts replaced
    pieces=/file-$(random_name) count=$(count_pieces "$bytes")
    printf '%s\n' "estoraje file 1 $bytes $EPOCHREALTIME" end >claim

    # A tree that comes after our claim withdraws. For one that came before it, we withdraw.
    inspect_for_large_file "$place" >/dev/null
    store_claim "$place/$pieces" claim
    list_keys "$place//tree-" >rivals
    if [[ -s rivals ]]; then
        delete "$place/$pieces"
        fail "a tree has come to $(show "$place") meanwhile; choose another URL"
    fi

    sum=$(send_pieces "$1" "$place/$pieces" "$count" | sha256sum)
    check_unchanged "$1" "$3"
    check_claim "$place/$pieces"

    layouts=$(inspect_for_large_file "$place")
    named_pieces "$layouts" >named
    mapfile -t replaced <named
    {
        echo "estoraje file 1 $bytes $EPOCHREALTIME"
        echo "file . $bytes ${sum:0:64} $pieces"
        if ((${#replaced[@]} > 0)); then echo "previous ${replaced[0]}"; fi
        echo end
    } >list
    check_stored "$place" "$place/$pieces/"
    drop_claims "$place" "${replaced[@]:1}"
    store_list "$place" "$layouts"
    check_claim "$place/$pieces"

    retire_other_layouts "$place" file "$layouts"
    drop_claims "$place" "$pieces"
    free_pieces "$place" "${replaced[@]}"
}

# put_file PATH PLACE NAME
put_file() {
    local file stamp
    realpath -ez -- "$1" >real-path
    IFS= read -r -d '' file <real-path
    stamp=$(stamp_of "$file")
    if ((${stamp%% *} <= PIECE_BYTES)); then
        put_small_file "$file" "$2" "$stamp" "$3"
    else
        put_large_file "$file" "$2" "$stamp"
    fi
    progress ''
    echo "stored ${stamp%% *} bytes at $(show "$2")"
}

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
        if [[ $target == /* ]]; then fail "the link ./${link#tree/} leads out of the tree; remove it, or pack the tree with tar"; fi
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
    run_awk '{ add_keys(place, sizes); bytes += length($0) + 1 }
        END {
            if (bytes > PIECE_BYTES) die("the list of the tree has over 16 MiB; pack the tree with tar")
            sizes[claim]
            for (key in sizes)
                if (!can_be_key(key)) die("a key has over 1,024 bytes; shorten the URL or the name: " key)
        }' place="$1" claim="$2" list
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

# find_obstacle PLACE ID [CLAIM]: Print why the tree in `list` may not be stored there, if it may
# not. CLAIM is our own. Leave the keys below the place in the file `present`.
#
# We list the claims after the keys. A put of the same tree stores its claim before its files,
# so if we have seen one of its files, we also see its claim.
find_obstacle() {
    local place=$1 id=$2 shown tree layouts
    shown=$(show "$place")
    list_keys "$place/" >present
    list_keys "$place//" >claims
    layouts=$(inspect "$place")
    tree=$(find_enclosing_tree "$place")

    if [[ $tree ]]; then
        echo "$shown is inside the tree $(show "$tree"), which stays as it is"
    elif has "$layouts" plain || has "$layouts" file; then
        echo "$shown has a file or a key already; choose another URL, or remove it with estoraje-files rm"
    elif has "$layouts" foreign; then
        echo "the key $shown/ exists, and is not ours; choose another URL"
    elif has "$layouts" old-tree || { has "$layouts" tree && [[ $layouts != *"tree $id"* ]]; }; then
        echo "$shown has another tree, which is never overwritten; choose another URL, or remove it with estoraje-files rm"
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
            else if (owner_of($1) == place "" && $1 !~ "//sum-[^/]*/[0-9]+$") has_rival = 1
            next
        }
        $1 in needed { if (owner_of($1) == "") taken = $1; next }
        $1 != place "/" && owner_of($1) != place "" { print >"others" }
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

# stake_claim PLACE ID CLAIM: The first look keeps an ordinary refusal from writing anything.
stake_claim() {
    local obstacle
    obstacle=$(find_obstacle "$1" "$2")
    if [[ $obstacle ]]; then fail "$obstacle"; fi
    store_claim "$3" list
    obstacle=$(find_obstacle "$1" "$2" "$3")
    if [[ $obstacle ]]; then
        delete "$3"
        fail "$obstacle"
    fi
}

# check_tree_claim PLACE CLAIM: If an rm has taken our claim, we may have stored files after it.
# Unless another put has come, we claim those again, so that the next put or rm knows them as ours.
check_tree_claim() {
    local claims
    claims=$(list_keys "$1//tree-")
    if [[ $claims == *"$2 "* ]]; then return; fi
    if [[ -z $claims ]]; then store_claim "$2" list; fi
    fail 'the claim of this put has gone, as after an rm; run this or rm again'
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
        if [[ $state == present ]]; then found=$(receive_pieces "$pieces" 0 "$count" | sha256sum); fi
        if [[ $found == "$sum "* ]]; then continue; fi
        check_tree_claim "$1" "$2"
        printf -v file 'tree/%b' "${name//%/\\x}"
        send_pieces "$file" "$pieces" "$count" >/dev/null
    done <large
}

# check_stored PLACE PREFIX: Fail unless each key that `list` names has its size. They all have
# that prefix. An rm that was killed halfway has deleted some keys, but not our claim.
check_stored() {
    list_keys "$2" >stored
    run_awk 'FILENAME == "stored" { sizes[$1] = $2; next }
        { add_keys(place, needed) }
        END {
            for (key in needed)
                if (!(key in sizes) || sizes[key] != needed[key]) die("the key " key " has changed meanwhile; run this again")
        }' place="$1" stored list
}

# put_tree PATH PLACE
put_tree() {
    local place=$2 id claim layouts older_claims
    ln -s -- "$1" tree
    scan_tree >scan
    if [[ ! -s scan ]]; then fail "$1 has no files"; fi
    describe_tree scan >list
    check_tree_unchanged scan 'run this again'
    check_list list "$place"
    id=$(id_of list)
    claim=$place//tree-$id-$(random_name)
    check_limits "$place" "$claim"

    stake_claim "$place" "$id" "$claim"
    older_claims=$(run_awk 'index($1, same) == 1 && $1 != ours' same="${claim%-*}" ours="$claim" claims)
    send_small_files "$place" "$claim"
    send_large_files "$place" "$claim"
    check_tree_unchanged scan 'remove what is stored with estoraje-files rm, and run this again'

    layouts=$(inspect "$place")
    check_tree_claim "$place" "$claim"
    check_stored "$place" "$place/"
    case $layouts in
    "tree $id") ;;
    '' | old-file*) store_list "$place" "$layouts" ;; # That checksum is one of our files.
    *) fail "another writer has stored something else at $(show "$place") meanwhile" ;;
    esac
    check_tree_claim "$place" "$claim"

    # Each claim is a whole list, so a tree that is put again and again keeps only one.
    if [[ $older_claims ]]; then delete "$claim"; fi
    progress ''
    echo "stored $(wc -l <paths) files below $(show "$place")/"
    if [[ -f tree/index.html ]]; then echo "open $(show "$place")/index.html"; fi
}
