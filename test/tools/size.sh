#!/bin/sh
# Report the size of each chapter of estoraje.c (make check-size).
#
# The exit status is 1 if estoraje.c has too many tokens or if any C function
# in the project has too many lines. Size is measured in tokens so that
# comments, long names and blank lines cost nothing. To get below the limit,
# remove a mechanism instead of packing the code.
set -eu
cd "$(dirname "$0")/../.."

TOKENS_TARGET=50000
TOKENS_LIMIT=56000
FUNCTION_LINES_LIMIT=70

# The core is the set of chapters that hold the distributed algorithm.
CORE_CHAPTERS='Log storage
Heartbeats and leases
Replication
Compaction
Reconfiguration
etcd
Request processing'

# A token is a string, a character constant, a name or number, an operator of
# several characters, or any other single character.
STRING='"([^"\\]|\\.)*"'
CHARACTER="'([^'\\\\]|\\\\.)*'"
WORD='[A-Za-z_0-9]+'
OPERATOR='->|\+\+|--|<<=?|>>=?|[-+*/%&|^<>=!]=|&&|\|\|'
TOKEN="$STRING|$CHARACTER|$WORD|$OPERATOR|[^[:space:]]"

# count_tokens FILE
# With these options, gcc removes comments but expands no macros or includes.
count_tokens() {
    gcc -fpreprocessed -dD -E -P "$1" 2>/dev/null | grep -oE "$TOKEN" | wc -l
}

# Write each chapter to $tmp/NN.c and its title to $tmp/NN.title. A chapter
# begins with a comment that has at least five dashes before the title.
split_into_chapters() {
    awk -v tmp="$tmp" '
        function begin_chapter(title) {
            prefix = sprintf("%s/%02d", tmp, chapters++)
            print title >(prefix ".title")
        }
        BEGIN { begin_chapter("(Introduction)") }
        /^\/\* -----/ {
            title = $0
            sub(/^\/\* -+ */, "", title)
            sub(/ *\*\/$/, "", title)
            begin_chapter(title)
        }
        { print >(prefix ".c") }' estoraje.c
}

# print_row LABEL TOKENS LINES
print_row() {
    printf '%-36s %7s %7s\n' "$1" "$2" "$3"
}

# print_file_row LABEL FILE
print_file_row() {
    print_row "$1" "$(count_tokens "$2")" "$(wc -l <"$2")"
}

print_table() {
    split_into_chapters
    : >"$tmp/core"
    print_row Chapter Tokens Lines
    for chapter in "$tmp"/[0-9]*.c; do
        title=$(cat "${chapter%.c}.title")
        if echo "$CORE_CHAPTERS" | grep -qxF "$title"; then
            cat "$chapter" >>"$tmp/core"
            title="$title *"
        fi
        print_file_row "$title" "$chapter"
    done
    mv "$tmp/core" "$tmp/core.c"
    cat ring.c ring.h >"$tmp/ring.c"
    echo
    print_file_row "Core (the chapters marked *)" "$tmp/core.c"
    print_file_row "All of estoraje.c" estoraje.c
    print_file_row "ring.c and ring.h" "$tmp/ring.c"
    echo
}

check_tokens() {
    tokens=$(count_tokens estoraje.c)
    if [ "$tokens" -eq 0 ]; then
        echo "FAILED: could not count tokens; check that gcc is installed."
        return 1
    fi
    echo "estoraje.c has $tokens tokens" \
        "(target $TOKENS_TARGET, limit $TOKENS_LIMIT)."
    if [ "$tokens" -gt $TOKENS_LIMIT ]; then
        echo "FAILED: estoraje.c exceeds the limit of $TOKENS_LIMIT tokens."
        return 1
    fi
}

# Print "LINES NAME FILE:LINE" for every C function, longest first. This relies
# on the layout that `make check` enforces: a function's name is on a line that
# is not indented, and its closing brace is the only character on its line.
list_functions() {
    find ./*.[ch] test bench -name '*.[ch]' -exec awk '
        /^[A-Za-z_].*\(/ {
            first_line = FNR
            name = $0
            sub(/__attribute__[^ ]*(, [^ ]*)* /, "", name)
            sub(/\(.*/, "", name)
            sub(/.*[ *]/, "", name)
        }
        $0 == "}" { print FNR - first_line + 1, name, FILENAME ":" first_line }
        ' {} + | sed 's| \./| |' | sort -rn
}

check_functions() {
    list_functions | awk -v limit=$FUNCTION_LINES_LIMIT '
        NR == 1 {
            printf "The longest function is %s() with %d lines (limit %d).\n",
                $2, $1, limit
        }
        $1 > limit {
            printf "FAILED: %s() at %s has %d lines.\n", $2, $3, $1
            failed = 1
        }
        END { exit failed }'
}

# The simulation swaps the server's variables when it switches between nodes.
check_variables() {
    sed -nE 's/^static [^(=]*[ *]([a-z_]+)(\[.*\])?;.*/\1/p
        s/^\} \*?([a-z_]+)(\[.*\])?;.*/\1/p' estoraje.c >"$tmp/variables"
    while read -r variable; do
        grep -q "const .* $variable;" estoraje.c && continue
        grep -qF "X($variable)" test/lib/server_state.h && continue
        echo "FAILED: test/lib/server_state.h does not list $variable."
        return 1
    done <"$tmp/variables"
}

tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM HUP

print_table
status=0
check_tokens || status=1
check_functions || status=1
check_variables || status=1
exit $status
