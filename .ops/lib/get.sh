# shellcheck shell=bash disable=SC2016 # awk expands the quoted variables.
# estoraje-files get. What has arrived stays in the *part*, PATH.part-VERSION, which becomes PATH
# once all is verified. So the next run resumes only the same version.

# check_new PATH
check_new() { if [[ -e $1 || -L $1 ]]; then fail "$1 exists already; choose a new name"; fi; }

# lock_part PART PATH COMMAND...: Create the part with that command, unless it exists, and lock it.
# All our processes inherit the lock, so it lasts until the last one of a killed get is gone.
lock_part() {
    if [[ ! -e $1 && ! -L $1 ]]; then "${@:3}" -- "$1"; fi
    if [[ -L $1 ]]; then fail "$1 is a link; remove it"; fi
    exec 8<"$1"
    flock --wait 2 8 || fail "cannot lock $1; another get may be writing it"
    check_new "$2"
}

# finish_part PART PATH: Some versions of mv exit with 0 if they have skipped the file.
finish_part() {
    mv -nT -- "$1" "$2"
    if [[ -e $1 ]]; then fail "$1 is complete, but $2 exists by now"; fi
}

# get_pieces PIECES COUNT SUM FILE: Append the pieces that the file lacks, and verify all of it.
get_pieces() {
    local bytes first sum
    : >>"$4"
    bytes=$(stat -c %s -- "$4")
    first=$((bytes / PIECE_BYTES))
    truncate -s $((first * PIECE_BYTES)) -- "$4"
    sum=$({
        cat -- "$4"
        receive_pieces "$1" $first "$2" "$4"
    } | sha256sum)
    if [[ $sum != "$3 "* ]]; then
        rm -- "$4"
        fail "the checksum of the pieces below $(show "$1") is wrong; store the file again"
    fi
}

# get_large_file PIECES COUNT SUM PATH
get_large_file() {
    local part=$4.part-${3:0:16}
    lock_part "$part" "$4" touch
    get_pieces "$1" "$2" "$3" "$part"
    finish_part "$part" "$4"
}

# get_key KEY PATH: The key may change at any time, so we ask only for the version that we have begun.
get_key() {
    local status etag bytes part found
    status=$(ask '200 404' "$1" reply --head)
    if [[ $status == 404 ]]; then fail "$(show "$1") has no complete tree, no file and no key"; fi
    etag=$(header ETag reply)
    bytes=$(header Content-Length reply)
    if [[ -z $etag || ! $bytes =~ ^[0-9]+$ ]]; then fail "$(show "$1") is not a key"; fi

    part=$2.part-${etag//[^0-9a-f]/}
    lock_part "$part" "$2" touch
    found=$(stat -c %s -- "$part")
    if ((found < bytes)); then
        # With --fail, the text of an error stays out of the part.
        status=$(ask '200 206 404 412' "$1" "$part" --fail --continue-at - --header "If-Match: $etag")
        found=$(stat -c %s -- "$part")
    fi
    if [[ $status == 4* || $found != "$bytes" ]]; then
        rm -- "$part"
        fail "$(show "$1") or $part has changed meanwhile; run this again"
    fi
    finish_part "$part" "$2"
}

# ---- A tree.

# translate_old_tree PLACE: Print the list that we would write for the tree in `old-entries`.
# That file has no sizes, and does not say which files are in pieces, but a listing does.
translate_old_tree() {
    list_keys "$1/" >present
    echo 'estoraje tree 1 0 0'
    sort old-entries | run_awk 'FILENAME == "present" { sizes[$1] = $2; next }
        {
            for (name = parent($2); name != "" && !is_listed[name]++; name = parent(name)) print "directory", name
            key = place "/" $2
            for (bytes = number = 0; piece_key(key "/" $1, number) in sizes; number++)
                bytes += sizes[piece_key(key "/" $1, number)]
            if (key in sizes) print "file", $2, sizes[key], $1
            else print "file", $2, bytes, $1 (bytes > 0 ? " " $2 "/" $1 : "")
        }' place="$1" present -
    echo end
}

# list_small_files_to_get PART: Print "tree/NAME SUM BYTES NAME" for each that the part lacks, or has wrong.
list_small_files_to_get() {
    scan_tree >scan
    : >resumed
    PART=$1 run_awk 'FILENAME == "list" { if (FNR > 1 && $1 != "copy") entries[$2] = $0; next }
        !($2 in entries) { die(ENVIRON["PART"] "/" decode($2) " is not a part of the tree; remove it") }
        { is_there[$2] }
        END {
            for (name in entries) {
                $0 = entries[name]
                if (!is_file() || NF == 5) continue
                if (name in is_there) print "tree/" name, $4, $3, name >"resumed"
                else print "tree/" name, $4, $3, name
            }
        }' list scan
    find_wrong_files resumed
}

# get_small_files PLACE PART
get_small_files() {
    local key name advice='put the same tree again to mend it'
    list_small_files_to_get "$2" | sort >wanted
    run_awk '{ print "GET", place "/" $4, $3, $1 }' place="$1" wanted >downloads
    run_jobs downloads >absent
    if read -r key <absent; then fail "the file $(show "$key") is missing; $advice"; fi
    find_wrong_files wanted >wrong
    if read -r _ _ _ name <wrong; then fail "the checksum of $(show "$1/$name") is wrong; $advice"; fi
}

# get_large_files PLACE
get_large_files() {
    local name bytes sum pieces file count
    run_awk 'is_file() && NF == 5' list >large
    while read -r _ name bytes sum pieces; do
        printf -v file 'tree/%b' "${name//%/\\x}"
        count=$(count_pieces "$bytes")
        get_pieces "$1/$pieces" "$count" "$sum" "$file"
    done <large
}

# get_tree PLACE PATH: Fetch the tree in `list`. The links come last, and those of an earlier run go
# first, so no write can pass through one. chmod +x leaves out the bits that the umask has.
get_tree() {
    local id part
    check_list list "$1"
    id=$(id_of list)
    part=$2.part-${id:0:16}
    lock_part "$part" "$2" mkdir
    ln -s -- "$part" tree
    find tree/ ! -type d ! -type f -delete

    run_awk '$1 == "directory" { print "tree/" $2 }' list | decode | xargs -0 -r mkdir -p --
    get_small_files "$1" "$part"
    get_large_files "$1"
    run_awk '$1 == "program" { print "tree/" $2 }' list | decode | xargs -0 -r chmod +x --
    run_awk '$1 == "link" { print $3; print "tree/" $2 }' list | decode | xargs -0 -r -n 2 ln -sT --
    finish_part "$part" "$2"
}

# ---- Choosing the layout.

# drop_old_copy PLACE LAYOUTS: 6.2 has stored a small file both as one piece and as a plain key.
# Print the layouts, but without the plain key if it is such a copy.
drop_old_copy() {
    local old_file sum=none
    old_file=$(version_of "$2" old-file)
    if has "$2" plain && [[ $old_file == *' 1' ]]; then
        ask '200 404' "$1" value >/dev/null
        sum=$(sha256sum <value)
    fi
    if [[ $old_file == "${sum:0:64} 1" ]]; then sed '/^plain /d' <<<"$2"; else echo "$2"; fi
}

# get KEY PATH: The key may end with a slash.
get() {
    local place=$1 path=$2 layouts advice bytes sum pieces count
    while [[ $place == ?*/ ]]; do place=${place%/}; done
    check_new "$path"
    layouts=$(inspect "$place")
    layouts=$(drop_old_copy "$place" "$layouts" | sed '/^foreign /d')

    case $layouts in
    *$'\n'*)
        layouts=$(cut -d ' ' -f 1 <<<"$layouts" | paste -s -d +)
        advice='put the right file again'
        if [[ $layouts == *tree* ]]; then advice='delete the key that does not belong there'; fi
        fail "$(show "$place") has several things at once ($layouts), and either may be the newer; $advice"
        ;;
    tree\ *)
        mv found-list list
        get_tree "$place" "$path"
        ;;
    old-tree\ *)
        translate_old_tree "$place" >list
        get_tree "$place" "$path"
        ;;
    file\ *)
        check_list found-list "$place"
        { read -r _ && read -r _ _ bytes sum pieces; } <found-list
        count=$(count_pieces "$((10#$bytes))")
        get_large_file "$place/$pieces" "$count" "$sum" "$path"
        ;;
    old-file\ *)
        read -r _ sum count <<<"$layouts"
        get_large_file "$place/$sum" "$count" "$sum" "$path"
        ;;
    *) get_key "$1" "$path" ;;
    esac
}
