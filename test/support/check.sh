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
        for file in ring.c .ops/client/*.c; do
            zig cc -target $system $FLAGS -Werror -O0 -c -o build/checked "$file"
        done
    done

    # With the wrong feature macros, macOS hides F_FULLFSYNC, and the server would
    # silently fall back on a sync that does not reach the disk.
    zig cc -target aarch64-macos $FLAGS -E -dM estoraje.c >build/macros
    grep -q '^#define F_FULLFSYNC ' build/macros ||
        { echo 'On macOS, estoraje.c does not see F_FULLFSYNC.' && exit 1; }
    zig cc -target aarch64-macos $FLAGS -c -o build/checked estoraje.c
    if grep -aqE '_f(data)?sync' build/checked; then
        echo 'On macOS, estoraje.c calls fsync() or fdatasync() instead of F_FULLFSYNC.' && exit 1
    fi
    exit
fi

.ops/need.sh clang-22 musl-gcc:musl-tools clang-format-22 clang-tidy-22 shellcheck mandoc bmake \
    cmocka.h:libcmocka-dev fuse3/fuse_opt.h:libfuse3-dev
[ "$(gcc -dumpversion | cut -d . -f 1)" -ge 16 ] ||
    { echo 'This check needs GCC 16 or later. Put it in PATH as gcc.' >&2 && exit 1; }
FLAGS="$FLAGS -idirafter build/tools/include"

# Without this, musl-gcc would run the compiler for which it was packaged.
export REALGCC=gcc
for cc in gcc clang-22 musl-gcc; do
    $cc $FLAGS -Werror -O2 -o build/checked estoraje.c ring.c
done

# The make of the BSDs would otherwise build nothing, and report success.
if MAKEFLAGS='' bmake >build/bmake.log 2>&1 || ! grep -q gmake build/bmake.log; then
    echo 'The make of the BSDs does not stop with the advice to use gmake.' && exit 1
fi

# With only POSIX's declarations, any other call is an error. We add the two names
# of POSIX.1-2024 that the C library does not show yet.
{ echo '#include <stddef.h>' && echo 'int getentropy(void *, size_t);' &&
    grep -vx '#define _DEFAULT_SOURCE' estoraje.c; } |
    gcc $FLAGS -D_XOPEN_SOURCE=700 -DMAP_ANONYMOUS=0 -I. --embed-dir=. -Werror -fsyntax-only -xc -
gcc $FLAGS -D_XOPEN_SOURCE=700 -Werror -fsyntax-only ring.c
musl-gcc $FLAGS -Werror -fsyntax-only .ops/client/*.c

# The manual page must have the same flags as -help, in the same order.
mandoc -T lint -W warning .ops/*.1
build/checked -help | sed -n 's/^  \(-[a-zA-Z]*\(, -[a-zA-Z]*\)*\).*/\1/p' >build/flags
sed -n '/^\.It Fl /{ s/^\.It Fl /-/; s/ , /, -/g; s/ Ar .*//; p; }' .ops/estoraje.1 |
    diff build/flags - || { echo 'The flags in .ops/estoraje.1 differ from -help.' && exit 1; }

# groff may print a plain - or ~ as a character that is not ASCII. So the example
# and the names of files, which readers paste, must not have those.
if sed -n '/^\.Bd -literal/,/^\.Ed/{ /^\.Bd/!p; }; /^\..*Pa /p' .ops/*.1 |
    grep -E '(^|[^\])-|~'; then
    printf '%s\n' 'In these lines of the manual pages, write \- for - and \(ti for ~.' && exit 1
fi

# fails_assertion CONSTANT VALUE ADVICE: The compiler says what else must hold.
fails_assertion() {
    test/support/constants.sh "$1=$2" <estoraje.c |
        gcc $FLAGS -I. --embed-dir=. -fsyntax-only -xc - 2>&1 | grep -q "assertion failed.*$3" ||
        { echo "estoraje.c does not refuse $2 as $1" && exit 1; }
}
if test/support/constants.sh NO_SUCH_NAME=1 <estoraje.c >/dev/null 2>&1; then
    echo 'constants.sh takes a name that estoraje.c lacks' && exit 1
fi
fails_assertion OPS_MAX 40000 'power of two'
fails_assertion KEY_MAX 2048 FIRST_LINE_MAX
fails_assertion TYPE_MAX 1023 FIRST_LINE_MAX

# A student's files are not ours to check.
sources=$(find ./*.[ch] .ops test bench -name '*.[ch]' | grep -v ^test/lab/mine/)
scripts=$({ find .ci .ops test bench -name '*.sh' &&
    grep -rIlE '^#!(/bin/|/usr/bin/env )(ba)?sh' .ci .ops test bench; } | grep -v ^test/lab/mine/ | sort -u)

# server.c needs a file that test/sim/build.sh makes.
for file in $(echo "$sources" | grep '^\.\?[a-z][a-z]*/.*c$' | grep -v sim/server.c); do
    clang-22 $FLAGS -Werror -fsyntax-only "$file"
    gcc $FLAGS -Werror -fsyntax-only "$file"
done
clang-format-22 --dry-run -Werror $sources

# clang-format leaves comments as they are.
awk 'length > 80 { print FILENAME ":" FNR ": over 80 columns"; bad = 1 }
    END { exit bad }' $sources
awk -f test/support/macros.awk ./*.[ch] test/support/*.[ch] test/sim/*.[ch]
shellcheck $scripts

# Each function that the opening comment of estoraje.c names must exist. poll()
# is the system's.
names=$(sed '/\*\//q' estoraje.c | grep -o '[a-z][a-z0-9_]*()' | tr -d '()' |
    grep -vx poll)
for name in $names; do
    grep -q "^[a-z].*[ *]$name(" estoraje.c ring.c ||
        { echo "estoraje.c leads to $name(), which does not exist" && exit 1; }
done

# clang-tidy checks the lines that are new since version 5.10, as .clang-tidy says.
BASE=cfdb9a2daa78fabc104d77197b07739fad4e3cbd
if ! git cat-file -e $BASE 2>/dev/null; then
    echo "Skipped clang-tidy, which needs git and the commit $BASE to tell the new lines."
    echo 'In a shallow clone, run: git fetch --unshallow'
    [ -z "${NO_SKIP-}" ]
    exit
fi

# list_new_lines FILE: Print ranges such as "[3,5],[9,9],", or nothing.
list_new_lines() {
    git show "$BASE:$1" 2>/dev/null |
        diff --unchanged-group-format= --old-group-format= \
            --new-group-format='[%dF,%dL],' --changed-group-format='[%dF,%dL],' - "$1" ||
        [ $? = 1 ]
}

changed='' filter=''
for file in $sources; do
    lines=$(list_new_lines "$file")
    [ -n "$lines" ] || continue
    changed="$changed $file"
    filter="$filter{\"name\":\"${file#./}\",\"lines\":[${lines%,}]},"
done

# Without a compiler, build.sh only makes the file that sim/server.c includes.
CC=true test/sim/build.sh estoraje.c build/tidy

# We hide the output of a run without findings, which counts those in the old lines.
printf '%s\n' $changed | xargs -I {} -P "$(nproc)" \
    clang-tidy-22 -quiet -line-filter="[${filter%,}]" {} -- -xc $FLAGS -Ibuild/tidy --embed-dir=. >build/tidy/log 2>&1 ||
    { grep -v ' generated\.$' build/tidy/log; exit 1; }
