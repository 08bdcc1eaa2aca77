# Functions for the names of keys and files, which all our awk programs share.
#
# A name may have any bytes. We keep it percent-encoded, so that it is one word in a line of
# text, and can go into a URL as it is. Each name has exactly one such *canonical* form:
# letters, digits and /-._~:@=, stand for themselves, and any other byte is %XX.

BEGIN {
    # By default, some awks print a number above 2^31 as 2.14748e+09.
    CONVFMT = OFMT = "%.0f"
    for (byte = 1; byte < 256; byte++) {
        character = sprintf("%c", byte)
        BYTE_OF[sprintf("%%%02X", byte)] = character
        FORM_OF[character] = is_plain(character) ? character : sprintf("%%%02X", byte)
    }
}

function is_plain(text) { return text !~ "[^-A-Za-z0-9/._~:@=,]" }

# Return the canonical form of a name in which % begins an escape, as in a URL.
function canonical(text,    result, escape) {
    while (match(text, "%[0-9A-Fa-f][0-9A-Fa-f]|[^-A-Za-z0-9/._~:@=,]")) {
        escape = toupper(substr(text, RSTART, RLENGTH))
        if (RLENGTH == 1)
            escape = FORM_OF[substr(text, RSTART, 1)]
        else if (escape in BYTE_OF)
            escape = FORM_OF[BYTE_OF[escape]]
        result = result substr(text, 1, RSTART - 1) escape
        text = substr(text, RSTART + RLENGTH)
    }
    return result text
}

# Return the bytes of a canonical name.
function decode(name,    result, at) {
    while ((at = index(name, "%")) > 0) {
        result = result substr(name, 1, at - 1) BYTE_OF[substr(name, at, 3)]
        name = substr(name, at + 3)
    }
    return result name
}

# Return a path without its last name, or "" if it has only one.
function parent(path) { return sub("/[^/]*$", "", path) ? path : "" }

function join(directory, name) { return directory == "" ? name : directory "/" name }

function hex_value(digits,    value, i) {
    for (i = 1; i <= length(digits); i++)
        value = value * 16 + index("0123456789abcdef", substr(digits, i, 1)) - 1
    return value
}

# End the program with a message, which the shell then shows.
function die(message) {
    print message >"/dev/stderr"
    has_died = 1
    exit 1
}

# awk runs the END rules even after `exit`. This one comes first.
END { if (has_died) exit 1 }
