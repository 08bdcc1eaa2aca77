# shellcheck shell=bash disable=SC2016 # awk expands the quoted variables.
# estoraje-files put, for one file. The opening comment of that command says why these steps are safe.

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
    local layouts
    layouts=$(inspect_around "$1")
    if has "$layouts" inside; then fail "$(describe_inside "$1" "$layouts")"; fi
    if has "$layouts" claim || has "$layouts" tree || has "$layouts" old-tree; then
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
        parent($1) in is_kept { next }
        (is_piece($1) && belongs_to($1, place)) || old_owner_of($1) == (place "")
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
    list_keys "$place/$pieces/" >stored
    check_stored "$place" stored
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
