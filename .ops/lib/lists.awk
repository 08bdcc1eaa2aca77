# Functions for the lists and the keys of estoraje-files, whose opening comment has the layout.

BEGIN { PIECE_BYTES = 16777216; PIECES_MAX = 1000000 }

# The current line is the entry of a file: "file NAME BYTES SUM [PIECES]".
function is_file() { return $1 == "file" || $1 == "program" }

function is_sum(text) { return length(text) == 64 && text !~ /[^0-9a-f]/ }

function count_pieces(bytes) { return int((bytes + PIECE_BYTES - 1) / PIECE_BYTES) }

function piece_key(pieces, number) { return sprintf("%s/%04d", pieces, number) }

# Put the keys that the current line of a list names into an array, with their sizes.
# A copy comes after its source. A damaged size could take all memory, so a file with too
# many pieces gets only one, with a size that no key has.
function add_keys(place, sizes,    number, rest) {
    if ($1 == "copy")
        sizes[place "/" $2] = sizes[place "/" $3]
    if (is_file() && NF == 4)
        sizes[place "/" $2] = $3
    if (is_file() && NF == 5 && count_pieces($3) > PIECES_MAX)
        sizes[piece_key(place "/" $5, 0)] = -1
    else if (is_file() && NF == 5)
        for (rest = $3 + 0; rest > 0; rest -= PIECE_BYTES)
            sizes[piece_key(place "/" $5, number++)] = rest < PIECE_BYTES ? rest : PIECE_BYTES
}

# If a key is a claim or a piece, return the place to which it belongs, and otherwise "".
function owner_of(key) {
    return match(key, "//(tree|file|sum)-[-0-9a-f]+(/[0-9]+)?$") ? substr(key, 1, RSTART - 1) : ""
}

# The empty text makes awk compare two strings, even if they look like the numbers 1.1 and 1.10.
function belongs_to(key, place) { return owner_of(key) == (place "") }

function is_piece(key) { return owner_of(key) != "" && key ~ "/[0-9]+$" }

function is_tree_claim(key) { return key ~ "//tree-[-0-9a-f]+$" }

# The same for a piece of 6.1 or 6.2, PLACE/SUM/NUMBER.
function old_owner_of(key,    sum) {
    if (key !~ "/[0-9][0-9][0-9][0-9]+$")
        return ""
    sum = key = parent(key)
    sub(".*/", "", sum)
    return is_sum(sum) ? parent(key) : ""
}

# Return true if a key lies below one of the places that an array has as its indexes.
function is_below(key, places) {
    while ((key = parent(key)) != "")
        if (key in places)
            return 1
    return 0
}

# Return true if a link leads to something inside its tree. `kinds` has the tree's entries.
#
# It is not enough to count the names and the dots. If `a` is a link to ".", then "a/.." is
# outside. So ".." may follow only real directories. After any other name, the target only
# descends, if need be through other links, each of which stays inside by the same rule.
function stays_inside(link, target, kinds,    names, count, i, at, is_real) {
    if (target ~ "^/")
        return 0
    at = parent(link)
    is_real = 1
    count = split(target, names, "/")
    for (i = 1; i <= count; i++) {
        if (names[i] == "..") {
            if (at == "" || !is_real)
                return 0
            at = parent(at)
        } else if (names[i] != "" && names[i] != ".") {
            at = join(at, names[i])
            is_real = is_real && (at in kinds) && kinds[at] == "directory"
        }
    }
    return 1
}
