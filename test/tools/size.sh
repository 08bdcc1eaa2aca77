#!/bin/sh
# Report the size of each part and chapter of estoraje.c (make check-size).
#
# The exit status is 1 if estoraje.c has too many tokens, if Part I has outgrown
# its boundary, or if any C function in the project has too many lines. Size is
# measured in tokens so that comments, long names and blank lines cost nothing.
# To get below the limit, remove a mechanism instead of packing the code.
set -eu
cd "$(dirname "$0")/../.."

# The goal is 54,000 tokens, and has not been reached. The limit only keeps the
# file from growing, so lower it whenever a mechanism goes.
TOKENS_LIMIT=55300
FUNCTION_LINES_LIMIT=70
PART_ONE_LINES_LIMIT=3000
PART_ONE_NEEDS_LIMIT=35

# The headers of ISO C that offer no input, output, clock, signal or thread.
PART_ONE_HEADERS='<(assert|ctype|float|limits|stdarg|stdbool|stddef|stdint|string)\.h>|"ring\.h"'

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

# Write each chapter to $tmp/PART-NN.c and its title to $tmp/PART-NN.title, and
# the title of each part to $tmp/PART.part. A part begins with a comment that has
# at least five equals signs before the title, and a chapter with five dashes.
# The file's opening comment counts toward Part I.
split_into_chapters() {
    awk -v tmp="$tmp" '
        function heading(    text) {
            text = $0
            sub(/^\/\* [-=]+ */, "", text)
            sub(/ *\*\/$/, "", text)
            return text
        }
        function begin_chapter(title) {
            prefix = sprintf("%s/%d-%02d", tmp, part, chapters++)
            print title >(prefix ".title")
        }
        BEGIN {
            part = 1
            begin_chapter("(Introduction)")
        }
        /^\/\* =====/ {
            if (has_seen_part) {
                part++
                begin_chapter("(Introduction)")
            }
            has_seen_part = 1
            print heading() >(tmp "/" part ".part")
        }
        /^\/\* -----/ { begin_chapter(heading()) }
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
    print_row "" Tokens Lines
    for title in "$tmp"/*.part; do
        part=${title%.part}
        cat "$part"-*.c >"$part.c"
        print_file_row "$(cat "$title")" "$part.c"
        for chapter in "$part"-*.c; do
            print_file_row "  $(cat "${chapter%.c}.title")" "$chapter"
        done
        echo
    done
    cat ring.c ring.h >"$tmp/ring.c"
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
    echo "estoraje.c has $tokens tokens (limit $TOKENS_LIMIT)."
    if [ "$tokens" -gt $TOKENS_LIMIT ]; then
        echo "FAILED: estoraje.c exceeds the limit of $TOKENS_LIMIT tokens."
        return 1
    fi
}

# ---- The boundary of Part I, which print_table has written to $tmp/1.c.

check_part_one_length() {
    lines=$(wc -l <"$tmp/1.c")
    echo "Part I ends at line $lines (limit $PART_ONE_LINES_LIMIT)."
    if [ "$lines" -gt $PART_ONE_LINES_LIMIT ]; then
        echo "FAILED: Part I is too long."
        return 1
    fi
}

check_part_one_headers() {
    if grep -E '^ *# *include' "$tmp/1.c" | grep -vE "$PART_ONE_HEADERS" |
        sed 's/^/FAILED: Part I must not have this line: /' | grep .; then
        return 1
    fi
}

# Compile Part I by itself. The functions that it calls but does not define are
# then the object's undefined symbols. Those that it has declared as static are
# the ones that it needs from the other parts, and -aux-info lists them.
check_part_one_needs() {
    if ! gcc -std=c11 -O0 -fkeep-static-functions -I. -c -o "$tmp/1.o" \
        -Werror=implicit-function-declaration -aux-info "$tmp/declared" \
        "$tmp/1.c" 2>"$tmp/errors"; then
        echo "FAILED: Part I does not compile alone:"
        grep error "$tmp/errors" | sed "s|$tmp/1.c|estoraje.c|" | head -n 5
        return 1
    fi
    grep -F "$tmp/1.c:" "$tmp/declared" >"$tmp/own"
    count=0
    for name in $(nm -u "$tmp/1.o" | awk '{ print $NF }'); do
        if grep -q " static [^(]*[ *]$name (" "$tmp/own"; then
            count=$((count + 1))
        elif grep -q "[ *]$name (" "$tmp/own"; then
            echo "FAILED: Part I declares the external function $name()."
            return 1
        fi
    done
    echo "Part I compiles alone, and needs $count functions from the other" \
        "parts (limit $PART_ONE_NEEDS_LIMIT)."
    if [ $count -gt $PART_ONE_NEEDS_LIMIT ]; then
        echo "FAILED: Part I needs too many functions."
        return 1
    fi
}

# ---- Functions and variables.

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
    sed -nE 's/^static [^(=;]*[ *]([a-z_]+)(\[.*\])?;.*/\1/p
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

split_into_chapters
print_table
status=0
check_tokens || status=1
check_part_one_length || status=1
check_part_one_headers || status=1
check_part_one_needs || status=1
check_functions || status=1
check_variables || status=1
exit $status
