# Fail unless a list is well-formed and harmless. get trusts whatever has passed.
#
# Each name is canonical, has no "." or "..", occurs once, and lies in a real directory of the
# list. So no path leads through a link, or out of the tree.

function refuse(problem) { die("the list of " ENVIRON["SHOWN"] " " problem) }

function is_path(text) { return text != "" && canonical(text) == text "" && text !~ /%00/ }

function is_well_formed() {
    if (is_file())
        return $3 ~ /^[0-9]+$/ && is_sum($4) && (NF == 4 || (NF == 5 && is_path($5)))
    if ($1 == "link" || $1 == "copy")
        return NF == 3 && is_path($3)
    return $1 == "directory" && NF == 2
}

NR == 1 { is_tree = $2 == "tree"; next }
has_ended { refuse("goes on after its end") }
$0 == "end" { has_ended = 1; next }
!is_tree && $1 == "previous" && NF == 2 { next }
!is_well_formed() || !is_path($2) { refuse("is malformed in line " NR) }
!is_tree { if (NR != 2 || NF != 5) refuse("is malformed in line " NR); next }

("/" $2 "/") ~ "/[.]?[.]?/" { refuse("has a name with .., or with an empty part: " $2) }
$1 == "copy" { next }
$2 in kinds { refuse("has " $2 " twice") }
{ kinds[$2] = $1 }
$1 == "link" { targets[$2] = $3 }

END {
    if (!has_ended || NR < 3)
        refuse("is cut off")
    for (name in kinds)
        if (parent(name) != "" && !(parent(name) in kinds && kinds[parent(name)] == "directory"))
            refuse("has " name ", but not as a part of a directory")
    for (name in targets)
        if (!stays_inside(name, targets[name], kinds))
            refuse("has the link " name ", which leads out of the tree")
}
