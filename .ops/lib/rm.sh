# shellcheck shell=bash disable=SC2016 # awk expands the quoted variables.
# estoraje-files rm. Whatever tells us that a key is ours is deleted after that key, so a run
# that has failed can be repeated.

# list_named_keys PLACE LAYOUTS: Print "key KEY" for each key that a list or a claim of a tree
# names, and "old KEY" for each file of an old tree, which may be in pieces below that key.
list_named_keys() {
    local lists
    run_awk 'is_tree_claim($1) && belongs_to($1, place) { print "GET", $1, $2, "claim-" NR }' place="$1" present >claims
    run_jobs claims >/dev/null
    lists=(claim-*)
    if has "$2" tree; then lists+=(found-list); fi
    run_awk '{ add_keys(place, keys) } END { for (key in keys) print "key", key }' place="$1" "${lists[@]}" /dev/null
    run_awk '{ print "old", place "/" $2 }' place="$1" old-entries
    rm -f claim-*
}

# list_own_keys PLACE: Print the keys in `present` that belong to the place, without its claims.
# The file `named` has the output of list_named_keys.
#
# A put that has lost to a tree further down may have been killed before it could withdraw. Its
# claim then names the files of that tree, which are not its own.
list_own_keys() {
    run_awk 'owner_of($1) != "" && !belongs_to($1, place) { print owner_of($1) }' place="$1" present >inner-places
    run_awk 'FILENAME == "inner-places" { inner_places[$1]; next }
        FILENAME == "named" { is_named[$2]; if ($1 == "old") is_old[$2]; has_tree = 1; next }

        belongs_to($1, place) { if (is_piece($1)) print; next }
        is_below($1, inner_places) { next }
        $1 in is_named { print; next }

        # The pieces of 6.1 and 6.2 are those of a file in the tree, or of the place itself.
        old_owner_of($1) in is_old || ($1 ~ "/checksum$" && parent($1) in is_old) { print; next }
        !has_tree && old_owner_of($1) == (place "") { print }' place="$1" inner-places named present
}

# remove_once PLACE KIND: Remove what is there, and print "tree" or "file", or nothing if there is neither.
# KIND is "tree" if an earlier round has found one. A plain key beside a tree is not ours.
remove_once() {
    local place=$1 kind=$2 layouts id
    list_keys "$place/" >present
    layouts=$(inspect "$place")
    list_named_keys "$place" "$layouts" >named
    list_own_keys "$place" >own
    run_awk 'belongs_to($1, place) && !is_piece($1)' place="$place" present >own-claims
    if [[ -s claims ]] || has "$layouts" tree || has "$layouts" old-tree; then kind=tree; fi

    # First goes what makes get begin. But a list that no claim repeats must outlast its keys.
    : >first
    : >last
    if has "$layouts" file; then echo "$place/" >>first; fi
    if [[ $kind != tree ]] && has "$layouts" old-file; then echo "$place/checksum" >>first; fi
    if [[ $kind != tree ]] && has "$layouts" plain; then echo "$place" >>first; fi
    if has "$layouts" old-tree; then echo "$place.sha256" >>last; fi
    if has "$layouts" tree; then
        id=$(version_of "$layouts" tree)
        if [[ $(<claims) == *"//tree-$id-"* ]]; then echo "$place/" >>first; else echo "$place/" >>last; fi
    fi

    if [[ ! -s first && ! -s own && ! -s last && ! -s own-claims ]]; then return; fi
    delete_all first
    delete_all own
    delete_all last
    delete_all own-claims
    echo "$kind"
}

# remove PLACE: A put that is running may store more keys, or its list, so we look again.
remove() {
    local place=$1 kind found round layouts
    layouts=$(inspect_around "$place")
    if has "$layouts" inside; then fail "$(describe_inside "$place" "$layouts")"; fi
    kind=$(remove_once "$place" file)
    if [[ -z $kind ]]; then
        if [[ -s present ]]; then
            fail "$(show "$place") is a folder, and not one tree or file; estoraje-files ls shows those that it has"
        fi
        echo "nothing is stored at $(show "$place")"
        return
    fi

    for ((round = 0; ; round++)); do
        found=$(remove_once "$place" "$kind")
        if [[ -z $found ]]; then break; fi
        if ((round == 3)); then fail "a put is still writing to $(show "$place"); run this again when it has ended"; fi
    done
    progress ''
    echo "removed the $kind $(show "$place")"
    layouts=$(inspect "$place")
    if has "$layouts" plain; then warn "the plain key $(show "$place") was not a part of it, and stays"; fi
}
