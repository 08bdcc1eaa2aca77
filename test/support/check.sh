#!/bin/sh
# The static checks of `make check` or, with the argument "check-portable", of
# `make check-portable`. FLAGS holds the compiler's flags.
#
# shellcheck disable=SC2086 # FLAGS and the lists of files are lists of words.
set -eu
mkdir -p build

# zig comes with the C headers of many systems. .ci/run puts it into build/zig.
if [ "$1" = check-portable ]; then
    PATH=$PATH:build/zig/bin
    command -v zig >/dev/null ||
        { echo 'This check needs zig 0.15. Put it in PATH.' >&2 && exit 1; }
    for system in aarch64-macos x86_64-freebsd x86_64-netbsd \
        arm-linux-gnueabihf s390x-linux-gnu; do
        echo "Compiling for $system."
        zig cc -target $system $FLAGS -Werror -c -o build/checked estoraje.c
        zig cc -target $system $FLAGS -Werror -c -o build/checked ring.c
    done
    exit
fi

.ops/need.sh gcc clang musl-gcc:musl-tools clang-format shellcheck mandoc \
    cmocka.h:libcmocka-dev fuse3/fuse_opt.h:libfuse3-dev
FLAGS="$FLAGS -idirafter build/tools/include"
for cc in gcc clang musl-gcc; do
    $cc $FLAGS -Werror -O2 -o build/checked estoraje.c ring.c
done

# The manual page must have the same flags as -help, in the same order.
mandoc -T lint .ops/estoraje.1
build/checked -help | sed -n 's/^  \(-[a-zA-Z]*\(, -[a-zA-Z]*\)*\).*/\1/p' >build/flags
sed -n '/^\.It Fl /{ s/^\.It Fl /-/; s/ , /, -/g; s/ Ar .*//; p; }' .ops/estoraje.1 |
    diff build/flags - || { echo 'The flags in .ops/estoraje.1 differ from -help.' && exit 1; }

# groff may print a plain - or ~ as a character that is not ASCII. So the example
# and the names of files, which readers paste, must not have those.
if sed -n '/^\.Bd -literal/,/^\.Ed/{ /^\.Bd/!p; }; /^\..*Pa /p' .ops/estoraje.1 |
    grep -E '(^|[^\])-|~'; then
    printf '%s\n' 'In these lines of .ops/estoraje.1, write \- for - and \(ti for ~.' && exit 1
fi

# is_refused CONSTANT VALUE ADVICE: The compiler says what else must hold.
is_refused() {
    sed "s/^#define $1 .*/#define $1 $2/" estoraje.c |
        gcc $FLAGS -I. -fsyntax-only -xc - 2>&1 | grep -q "assertion failed.*$3" ||
        { echo "estoraje.c does not refuse $2 as $1" && exit 1; }
}
is_refused OPS_MAX 40000 'power of two'
is_refused KEY_MAX 2048 FIRST_LINE_MAX
is_refused TYPE_MAX 1023 FIRST_LINE_MAX

sources=$(find ./*.[ch] test bench -name '*.[ch]')
scripts=$({ find .ci .ops test bench -name '*.sh' &&
    grep -rIlE '^#!/bin/(ba)?sh' .ci .ops test bench; } | sort -u)

# server.c needs a file that test/sim/build.sh makes.
for file in $(echo "$sources" | grep '^[a-z]*/.*c$' | grep -v sim/server.c); do
    clang $FLAGS -Werror -fsyntax-only "$file"
    gcc $FLAGS -Werror -fsyntax-only "$file"
done
clang-format --dry-run -Werror $sources

# clang-format leaves comments as they are.
awk 'length > 80 { print FILENAME ":" FNR ": over 80 columns"; bad = 1 }
    END { exit bad }' $sources
shellcheck $scripts

# Each function that the opening comment of estoraje.c names must exist. poll()
# is the system's.
names=$(sed '/\*\//q' estoraje.c | grep -o '[a-z][a-z0-9_]*()' | tr -d '()' |
    grep -vx poll)
for name in $names; do
    grep -q "^[a-z].*[ *]$name(" estoraje.c ring.c ||
        { echo "estoraje.c leads to $name(), which does not exist" && exit 1; }
done
