# shellcheck shell=bash disable=SC2016,SC2154 # awk expands the quoted variables, and the command sets $origin.
# How to find out what is stored where. A *place* is the key of a URL, at or below which a tree
# or a file lies. The opening comment of estoraje-files has the layouts.

# show KEY: Print its URL for a message.
show() { show_url "$origin/$1"; }

# fetch KEY FILE: If the key is absent, so is the file afterwards.
fetch() {
    local status
    status=$(ask '200 404' "$1" "$2")
    if [[ $status == 404 ]]; then rm -f -- "$2"; fi
}

# ---- Lists.

# kind_of FILE: Print "tree" or "file" if it is one of our lists, and otherwise "foreign".
kind_of() {
    local line=''
    IFS= read -r -n 100 line <"$1" || :
    if [[ ! $line =~ ^estoraje\ (tree|file)\ ([0-9]+)\ [0-9]+\ [0-9.]+$ ]]; then
        echo foreign
    elif [[ ${BASH_REMATCH[2]} == 1 ]]; then
        echo "${BASH_REMATCH[1]}"
    else
        fail 'a list is from a later version; upgrade estoraje-files'
    fi
}

# id_of LIST: Print what tells two trees, or two versions of a file, apart. The first line has
# the time of the put, which does not count.
id_of() {
    local sum
    sum=$(tail -n +2 -- "$1" | sha256sum)
    echo "${sum:0:32}"
}

# read_old_list FILE: If it is the list of a tree of 6.1 or 6.2, print "SUM NAME" for each file.
# Other programs store keys named *.sha256 too, but those do not end with NUL.
read_old_list() {
    local last
    last=$(tail -c 1 -- "$1" | od -An -tx1)
    if [[ $last != *00 ]]; then return; fi

    # A line that lacks the usual ./ gets the name /, which check-list.awk refuses.
    encode <"$1" | run_awk 'NR == 1 { is_list = is_sum(substr($0, 1, 64)) }
        is_list { print substr($0, 1, 64), (substr($0, 65, 8) == "%20%20./" ? substr($0, 73) : "/") }'
}

# read_old_checksum FILE: If it names a file of 6.1 or 6.2, print "SUM COUNT", with the number of pieces.
read_old_checksum() {
    local text=''
    IFS= read -r -d '' -n 100 text <"$1" || :
    if [[ ${text%$'\n'} =~ ^([0-9a-f]{64})\ ([0-9]{4,7})$ ]]; then
        echo "${BASH_REMATCH[1]} $((10#${BASH_REMATCH[2]} + 1))"
    fi
}

# ---- One place.

# probe JOB...: Run jobs for keys that may be absent, or too long to exist. Their files are then empty.
# Print the paths of those.
probe() {
    local job
    for job; do : >"${job##* }"; done
    : >probes
    printf '%s\n' "$@" | run_awk '{ key = $2; sub(/^[?].*=/, "", key) }
        can_be_key(key) { print >"probes"; next }
        { print $2 }'
    run_batch probes
}

# inspect PLACE: Print a line "LAYOUT VERSION" for each of these that is there. Leave what it has
# read in a file.
#
#     plain ETAG           the key PLACE           plain-headers
#     tree ID, file ID     a list at PLACE/        found-list
#     foreign -            another key PLACE/
#     old-tree -           PLACE.sha256            old-entries, as from read_old_list
#     old-file SUM COUNT   PLACE/checksum
inspect() {
    local absent etag kind=none id old_file
    absent=$(probe "GET $1/ 0 found-list" "GET $1.sha256 0 old-list" \
        "GET $1/checksum 0 old-checksum" "HEAD $1 0 plain-headers")

    etag=$(header ETag plain-headers)
    if [[ $etag ]]; then echo "plain $etag"; fi

    if [[ $'\n'$absent$'\n' != *$'\n'"$1/"$'\n'* ]]; then kind=$(kind_of found-list); fi
    case $kind in
    foreign) echo 'foreign -' ;;
    tree | file)
        id=$(id_of found-list)
        echo "$kind $id"
        ;;
    esac

    : >old-entries
    if [[ -s old-list ]]; then read_old_list old-list >old-entries; fi
    if [[ -s old-entries ]]; then echo 'old-tree -'; fi

    # A tree may have a file of that name.
    old_file=$(read_old_checksum old-checksum)
    if [[ $old_file ]]; then
        run_awk '$2 == "checksum" { is_named = 1 } END { if (!is_named) print "old-file", old_file }' \
            old_file="$old_file" found-list old-entries
    fi
}

# has LAYOUTS LAYOUT: Return true if the output of `inspect` has such a line.
has() { [[ $'\n'$1 == *$'\n'"$2 "* ]]; }

# version_of LAYOUTS LAYOUT: Print the rest of that line, if there is one.
version_of() { if [[ $'\n'$1 =~ $'\n'"$2 "([^$'\n']*) ]]; then echo "${BASH_REMATCH[1]}"; fi; }

# find_enclosing_tree KEY: Print the place of a tree, finished or not, inside which the key lies.
# The list of an old tree lies beside it, but counts as inside.
find_enclosing_tree() {
    local places=() jobs=() place=$1 i kind entries
    if [[ $place == ?*.sha256 ]]; then place=${place%.sha256}/; fi
    while [[ $place == ?*/* ]]; do
        place=${place%/*} i=${#places[@]}
        places+=("$place")
        jobs+=("GET $place/ 0 above-$i" "GET $place.sha256 0 above-old-$i"
            "GET ?list&limit=1&prefix=$place//tree- 0 above-claim-$i")
    done
    if ((${#jobs[@]} > 0)); then probe "${jobs[@]}" >/dev/null; fi
    for i in "${!places[@]}"; do
        kind=$(kind_of "above-$i") entries=''
        if [[ -s above-old-$i ]]; then entries=$(read_old_list "above-old-$i"); fi
        if [[ $entries || ($1 == "${places[i]}/"* && ($kind == tree || -s above-claim-$i)) ]]; then
            echo "${places[i]}"
            return
        fi
    done
}

# refuse_inside_tree KEY
refuse_inside_tree() {
    local tree
    tree=$(find_enclosing_tree "$1")
    if [[ $tree ]]; then fail "$(show "$1") is inside the tree $(show "$tree"), which stays as it is"; fi
}

# ---- Many places.

# survey KEYS: The file has "KEY BYTES" lines. Print a line for each tree or large file among
# those keys, as survey.awk describes. We first fetch each key that may be a list.
survey() {
    local key file kind old_file
    run_awk candidates.awk "$1" >candidates
    run_jobs candidates >/dev/null
    while read -r _ key _ file; do
        case $key in
        *.sha256) read_old_list "$file" | run_awk 'NR == 1 { print "= old-tree", place } 1' place="${key%.sha256}" - ;;
        */checksum)
            old_file=$(read_old_checksum "$file")
            if [[ $old_file ]]; then echo "= old-file ${key%/*} $old_file"; fi
            ;;
        *)
            kind=$(kind_of "$file")
            if [[ $kind != foreign ]]; then echo "= list $key $file"; fi
            ;;
        esac
    done <candidates >findings
    run_awk survey.awk "$1" findings | sort
}
