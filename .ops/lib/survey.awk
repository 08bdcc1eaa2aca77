# Print "PLACE KIND STATE BYTES TIME" for each tree or large file.
#
#     KIND    tree or file
#     STATE   complete; unfinished, if its list or one of its keys is missing; or replacing, if
#             it is a complete file, of which another put is running or has failed
#     TIME    that of its put, in seconds. The layouts of 6.1 and 6.2 have none, so they get
#             @KEY instead, where that key was stored by the put
#
# The first file has "KEY BYTES" lines. The second has what `survey` has found in some of them:
#
#     = list KEY FILE                a list or a claim, which is now in that file
#     = old-file PLACE SUM COUNT
#     = old-tree PLACE               and then a line "SUM NAME" for each of its files

function note(place, kind, time) {
    kinds[place] = kind
    times[place] = time
    totals[place] = 0
    if (kind == "tree")
        trees[place]
}

function read_list(key, file,    place, needed, last_line) {
    place = owner_of(key) == "" ? parent(key) : owner_of(key)
    getline <file
    note(place, $2, $5)
    totals[place] = $4
    while ((getline <file) > 0) {
        add_keys(place, needed)
        if ($1 == "previous" || $2 == ".")
            has_been_listed[place "/" $NF]
        last_line = $0
    }
    close(file)
    if (key != place "/" || last_line != "end")
        is_unfinished[place]
    for (key in needed)
        if (!(key in sizes) || sizes[key] != needed[key])
            is_unfinished[place]
}

# Add the sizes of some old pieces to the total of a place, and return how many there are.
function add_old_pieces(place, pieces,    count) {
    for (count = 0; piece_key(pieces, count) in sizes; count++)
        totals[place] += sizes[piece_key(pieces, count)]
    return count
}

FILENAME == ARGV[1] { sizes[$1] = $2 + 0; next }

$1 == "=" && $2 == "list" { read_list($3, $4); next }
$1 == "=" && $2 == "old-file" { old_files[$3] = $4; old_counts[$3] = $5 + 0; next }
$1 == "=" && $2 == "old-tree" {
    old_tree = $3 in kinds ? "" : $3
    if (old_tree != "")
        note(old_tree, "tree", "@" old_tree ".sha256")
    next
}
old_tree != "" {
    key = old_tree "/" $2
    if (key in sizes)
        totals[old_tree] += sizes[key]
    else if (!(key in old_files) || add_old_pieces(old_tree, key "/" $1) != old_counts[key])
        is_unfinished[old_tree]
}

END {
    for (place in old_files)
        if (!(place in kinds) && !is_below(place, trees)) {
            note(place, "file", "@" place "/checksum")
            if (add_old_pieces(place, place "/" old_files[place]) != old_counts[place])
                is_unfinished[place]
        }

    # Pieces that nothing names are left from a put or an rm that has failed.
    for (key in sizes) {
        place = owner_of(key)
        if (place == "" && old_owner_of(key) != "" && !is_below(key, trees))
            place = old_owner_of(key)
        if (place != "" && !(place in kinds)) {
            note(place, key ~ "//(tree|sum)-" ? "tree" : "file", "@" key)
            is_unfinished[place]
            is_unnamed[place]
        }
        if (place in is_unnamed)
            totals[place] += sizes[key]
        if (key ~ "//file-[0-9a-f]+$" && !(key in has_been_listed) && kinds[place] == "file")
            is_replacing[place]
    }

    # A small file is whole, whatever pieces a failed put or 6.2 has left below its key.
    for (place in kinds)
        if (kinds[place] == "file" && place in sizes && !((place "/") in sizes) && !(place in old_files)) {
            note(place, "file", "@" place)
            totals[place] = sizes[place]
            is_replacing[place]
            delete is_unfinished[place]
        }

    for (place in kinds) {
        state = place in is_replacing ? "replacing" : "complete"
        print place, kinds[place], (place in is_unfinished ? "unfinished" : state), totals[place], times[place]
    }
}
