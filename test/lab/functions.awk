# Find the definitions of some functions in estoraje.c.
#
# Usage: awk -v names='NAME...' -v mode=MODE -f functions.awk SOURCE
#
#   empty    Print them with empty bodies.
#   whole    Print them as they are.
#   without  Print all of the source, in which they are then only declared.
BEGIN {
    split(names, list)
    for (i in list) is_missing[list[i]] = 1
}

{ name = "" }
/^static / && match($0, /[a-z_]+\(/) { name = substr($0, RSTART, RLENGTH - 1) }
!(name in is_missing) {
    if (mode == "without") print
    next
}

{
    head = $0
    while (head !~ /[;{]$/ && getline > 0) head = head "\n" $0
}
head ~ /;$/ {
    if (mode == "without") print head
    next
}

{
    is_missing[name] = 0
    for (body = ""; $0 != "}" && getline > 0;) body = body "\n" $0
}
mode == "whole" { print head body }
mode == "empty" {
    print head "\n    /* Your code goes here. */"
    print head ~ /^static bool/ ? "    return false;\n}" : "}"
}

# The simulation puts a probe into some definitions, so their text must stay.
mode == "without" {
    print substr(head, 1, length(head) - length(" {")) ";"
    print "#if 0\n" head body "\n#endif"
    print "#line " NR + 1 " \"estoraje.c\""
}

END {
    for (name in is_missing)
        if (is_missing[name]) {
            print FILENAME " does not define " name "()." | "cat >&2"
            exit 1
        }
}
