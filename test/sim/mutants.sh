#!/bin/sh
# Plant each bug of mutants.list in a copy of the server, and see that the
# simulation catches it, in a story or else in random runs. The server's own
# assertions are turned off.
#
# Usage: mutants.sh SIM                 Test all mutants, or those in $ONLY.
#        mutants.sh --plant NAME FILE   Write one to a file, and describe it.
set -u

# mutants.list calls this function for each of its entries.
mutant() {
    [ "$1" = "$wanted" ] || return 0
    echo "$2"
    shift 2
    for edit in "$@"; do
        sed -i.old "$edit" "$file" || exit 1
        if cmp -s "$file" "$file.old"; then
            echo "This edit in mutants.list no longer applies: $edit" >&2
            exit 1
        fi
    done
    exit 0
}

if [ "$1" = --plant ]; then
    wanted=$2
    file=$3
    cp estoraje.c "$file" || exit 1
    . test/sim/mutants.list
    echo "mutants.list has no mutant named $wanted." >&2
    exit 1
fi

# Every rule of the server must have a mutant with its name.
names=$(sed -n 's/^mutant \([^ ]*\).*/\1/p; s/.* \([A-Z]*\) RULE:.*/\L\1/p' \
    test/sim/mutants.list estoraje.c | sort -u | grep -Ex "${ONLY:-.*}") ||
    { echo "No mutant matches ONLY=${ONLY-}." >&2 && exit 1; }
missed=0
for name in $names; do
    story=$(grep -lx "> without $name" test/stories/*.txt | head -n 1)
    if [ -n "$story" ] && test/sim/story.sh "$1" print "$story" >/dev/null; then
        printf '%-18s %s\n' "$name" "$story"
        continue
    fi
    directory=build/mutants/$name
    rm -rf "$directory"
    mkdir -p "$directory"
    "$0" --plant "$name" "$directory/estoraje.c" >"$directory/output" &&
        test/sim/build.sh "$directory/estoraje.c" "$directory" -O1 -DNDEBUG &&
        RUNS=${RUNS:-30000} FAILURES=1 "$1" "$directory/server.so" \
            >>"$directory/output" 2>&1

    # A crash would show nothing about the simulation's checks.
    verdict=$(grep '^SEED=' "$directory/output" | grep -v -m 1 crashed) ||
        missed=$((missed + 1))
    printf '%-18s %.61s\n' "$name" "${verdict:-NOT CAUGHT}"
done
echo "$(($(echo "$names" | wc -w) - missed)) caught, $missed missed"
[ "$missed" = 0 ]
