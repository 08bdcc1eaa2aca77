# Read the entries of a tree, and print "copy NAME SOURCE" for each name that leads to a small
# file through a link. put stores those too, because a browser knows nothing of links.
#
# Links to directories can form loops, and chains of them can multiply a tree many times. So a
# name passes no link twice, and none that leads to a directory above the link. We also stop
# following a second such link once that has given NESTED_MAX names.

BEGIN { NESTED_MAX = 10000 }

# Return the entry to which a link leads in the end, or "" if there is none.
function resolve(link,    at, rest, name, hops) {
    at = parent(link)
    rest = targets[link] "/"
    while (rest != "") {
        name = substr(rest, 1, index(rest, "/") - 1)
        rest = substr(rest, length(name) + 2)
        if (name == "..")
            at = parent(at)
        else if (join(at, name) in targets)
            rest = targets[join(at, name)] "/" rest
        else if (name != "" && name != ".")
            at = join(at, name)
        if (++hops > 1000)
            return ""
    }
    return at
}

# Queue a name that stands for an entry. `passed` has the links to directories on its way.
function push(name, entry, passed) {
    names[++last] = name
    entries[last] = entry
    passed_links[last] = passed
}

function visit(name, entry, passed,    link, is_nested, i) {
    if (entry in targets) {
        link = entry
        entry = resolve(link)
        if (entry in child_count && (index(link, entry "/") == 1 || index(passed " ", " " link " ")))
            return
        passed = passed " " link
    }
    if (entry in is_small)
        print "copy", name, entry
    if (entry == "" || !(entry in child_count))
        return
    is_nested = passed ~ / .* /
    for (i = 1; i <= child_count[entry] && !(is_nested && ++nested > NESTED_MAX); i++)
        push(name substr(children[entry, i], length(entry) + 1), children[entry, i], passed)
}

{ children[parent($2), ++child_count[parent($2)]] = $2 }
is_file() && NF == 4 { is_small[$2] }
$1 == "link" { targets[$2] = $3; push($2, $2, "") }

END { for (first = 1; first <= last; first++) visit(names[first], entries[first], passed_links[first]) }
