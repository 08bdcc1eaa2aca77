# shellcheck shell=bash disable=SC2016,SC2154 # awk expands the quoted variables, and the command sets $origin.
# How to find out what is stored where. A *place* is the key of a URL, at or below which a tree
# or a file lies. The opening comment of estoraje-files has the layouts.

# show KEY: Print its URL for a message.
show() { show_url "$origin/$1"; }

# ---- Lists.

# kind_of FILE KEY: The file has the value of that key. Print "tree" or "file" if it is one of our
# lists, and otherwise "foreign".
kind_of() {
    local line=''
    IFS= read -r -n 100 line <"$1" || :
    if [[ ! $line =~ ^estoraje\ (tree|file)\ ([0-9]+)\ [0-9]+\ [0-9.]+$ ]]; then
        echo foreign
    elif [[ ${BASH_REMATCH[2]} == 1 ]]; then
        echo "${BASH_REMATCH[1]}"
    else
        fail "the list $(show "$2") is from a later version; upgrade estoraje-files"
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
    local job path file
    : >probes
    for job; do
        read -r _ path _ file <<<"$job"
        : >"$file"
        if can_be_key "${path#\?*prefix=}"; then echo "$job" >>probes; else echo "$path"; fi
    done
    run_batch probes
}

# inspect PLACE [JOB...]: Print a line "LAYOUT VERSION" for each of these that is there, and leave
# what it has read in a file. Any jobs are probed along.
#
#     plain ETAG           the key PLACE           plain-headers
#     tree ID, file ID     a list at PLACE/        found-list
#     foreign -            another key PLACE/
#     old-tree -           PLACE.sha256            old-entries, as from read_old_list
#     old-file SUM COUNT   PLACE/checksum
inspect() {
    local absent etag kind=none id old_file=''
    absent=$(probe "GET $1/ 0 found-list" "GET $1.sha256 0 old-list" \
        "GET $1/checksum 0 old-checksum" "HEAD $1 0 plain-headers" "${@:2}")

    etag=$(header ETag plain-headers)
    if [[ $etag ]]; then echo "plain $etag"; fi

    if [[ $'\n'$absent$'\n' != *$'\n'"$1/"$'\n'* ]]; then kind=$(kind_of found-list "$1/"); fi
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
    if [[ -s old-checksum ]]; then old_file=$(read_old_checksum old-checksum); fi
    if [[ $old_file ]]; then
        run_awk '$2 == "checksum" { is_named = 1 } END { if (!is_named) print "old-file", old_file }' \
            old_file="$old_file" found-list old-entries
    fi
}

# has LAYOUTS LAYOUT: Return true if the output of `inspect` has such a line.
has() { [[ $'\n'$1 == *$'\n'"$2 "* ]]; }

# version_of LAYOUTS LAYOUT: Print the rest of that line, if there is one.
version_of() { if [[ $'\n'$1 =~ $'\n'"$2 "([^$'\n']*) ]]; then echo "${BASH_REMATCH[1]}"; fi; }

# inspect_around PLACE [JOB...]: Print what `inspect` does, and these lines. All requests run side by side.
#
#     claim -              a tree, finished or not, has a claim at the place
#     inside TREE          the place lies in such a tree, or is the list of an old one
inspect_around() {
    local jobs=("GET ?list&limit=1&prefix=$1//tree- 0 claim-here") above=() place=$1 i kind entries
    if [[ $place == ?*.sha256 ]]; then place=${place%.sha256}/; fi
    while [[ $place == ?*/* ]]; do
        place=${place%/*} i=${#above[@]}
        above+=("$place")
        jobs+=("GET $place/ 0 list-above-$i" "GET $place.sha256 0 old-list-above-$i"
            "GET ?list&limit=1&prefix=$place//tree- 0 claim-above-$i")
    done
    inspect "$1" "${jobs[@]}" "${@:2}"

    if [[ -s claim-here ]]; then echo 'claim -'; fi
    for i in "${!above[@]}"; do
        kind=foreign entries=''
        if [[ -s list-above-$i ]]; then kind=$(kind_of "list-above-$i" "${above[i]}/"); fi
        if [[ -s old-list-above-$i ]]; then entries=$(read_old_list "old-list-above-$i"); fi
        if [[ $entries || ($1 == "${above[i]}/"* && ($kind == tree || -s claim-above-$i)) ]]; then
            echo "inside ${above[i]}"
        fi
    done
}

# describe_inside PLACE LAYOUTS: Print why nobody may change a place that is inside a tree.
describe_inside() {
    echo "$(show "$1") is inside the tree $(show "$(version_of "$2" inside)"), which stays as it is"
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
            kind=$(kind_of "$file" "$key")
            if [[ $kind != foreign ]]; then echo "= list $key $file"; fi
            ;;
        esac
    done <candidates >findings
    run_awk survey.awk "$1" findings | sort
}
