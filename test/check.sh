#!/bin/sh
# The static checks of `make check`. FLAGS holds the compiler's flags.
#
# shellcheck disable=SC2086 # FLAGS is a list of words.
set -eu
mkdir -p build

for cc in gcc clang musl-gcc; do
    $cc $FLAGS -Werror -O2 -o build/checked estoraje.c ring.c
done
for cc in gcc clang; do
    $cc $FLAGS -Werror -fsyntax-only test/*.c bench/*.c
done
clang-format --dry-run -Werror ./*.[ch] test/*.[ch] test/*/*.[ch] bench/*.c
shellcheck .ci/run test/*.sh test/*/*.sh bench/*.sh

# Part I must compile alone. It only declares the functions of Part II.
sed '/== Part II/,$d' estoraje.c >build/protocol.c
gcc -std=c11 -I. -w -Werror=implicit-function-declaration -fsyntax-only \
    build/protocol.c

# limit NAME FILE LINES
limit() {
    lines=$(wc -l <"$2")
    echo "$1 has $lines lines, and may have $3."
    [ "$lines" -le "$3" ]
}
limit "Part I" build/protocol.c 1400
limit estoraje.c estoraje.c 5000
