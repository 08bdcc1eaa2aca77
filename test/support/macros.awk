# Fail if a macro in some files of C evaluates an argument twice. The argument may
# be a call, such as one that reads a clock, and have another value the second time.

BEGIN {
    nested = "[^()]*"
    for (depth = 0; depth < 2; depth++) nested = "([^()]|\\(" nested "\\))*"

    # These do not evaluate their operands. Nor do # and ##.
    UNEVALUATED = "(sizeof|typeof|_Generic|FOR_TYPE_OF)\\(" nested "\\)|#[a-z_]+|[a-z_]+##"
}

# A parameter that the macro declares, such as a loop's variable, is only a name.
function count_evaluations(parameter, body) {
    if (body ~ "(int |void |struct [a-z]+ \\*)" parameter "[ (]") return 0
    gsub(/"[^"]*"/, " ", body)
    gsub(UNEVALUATED, " ", body)
    gsub(/[^A-Za-z0-9_]+/, "  ", body)
    body = " " body " "
    return gsub(" " parameter " ", "", body)
}

/^#define [A-Za-z_]+\(/ {
    while (sub(/\\$/, "") && (getline rest) > 0) $0 = $0 rest
    head = substr($0, 1, index($0, ")") - 1)
    body = substr($0, index($0, ")") + 1)
    sub(/\.\.\./, "__VA_ARGS__", head)

    count = split(head, words, /[(, ]+/)
    for (i = 3; i <= count; i++) {
        if (words[i] == "" || count_evaluations(words[i], body) <= 1) continue
        print FILENAME ":" FNR ": " words[2] " evaluates " words[i] " more than once"
        has_failed = 1
    }
}

END { exit has_failed }
