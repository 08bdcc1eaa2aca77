#!/bin/sh
# Plant each bug of mutants.list in a copy of the server. Report which story
# shows it, and which seed finds it first. The server's own assertions are off.
#
# Usage: mutants.sh SIM                 Test all mutants, or those in $ONLY.
#        mutants.sh --plant NAME FILE   Write one to a file, and describe it.
#
# A mutant gets up to RUNS random runs. It must be caught in one way or another.
set -u

# Only their stories find these, so they get random runs only if RUNS is set.
STORY_ONLY='clean-slate late-have misplaced-note no-old-requests one-witness skipped-epoch'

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
    # shellcheck source=/dev/null
    . test/sim/mutants.list
    echo "mutants.list has no mutant named $wanted." >&2
    exit 1
fi

# Every rule of the server must have a mutant with its name.
names=$(sed -n 's/^mutant \([^ ]*\).*/\1/p; s/.*RULE "\([^"]*\)".*/\1/p' \
    test/sim/mutants.list estoraje.c | tr ' ' - | sort -u |
    grep -Ex "${ONLY:-.*}") ||
    { echo "No mutant matches ONLY=${ONLY-}." >&2 && exit 1; }
missed=0
printf '%-21s %-5s %s\n' MUTANT STORY 'RANDOM RUNS'
for name in $names; do
    directory=build/mutants/$name
    mkdir -p "$directory"
    "$0" --plant "$name" "$directory/estoraje.c" >/dev/null || exit 1
    test/sim/build.sh "$directory/estoraje.c" "$directory" -O1 -DNDEBUG \
        -fsanitize=shift -fno-sanitize-recover || exit 1
    story=$(grep -lx "> without $name" test/stories/*.txt | head -n 1)
    [ -z "$story" ] || test/sim/story.sh "$1" print "$story" >/dev/null || story=
    runs=${RUNS:-3000}
    case " $STORY_ONLY " in *" $name "*) runs=${RUNS:-0} ;; esac
    RUNS=$runs FAILURES=1 "$1" "$directory/server.so" >"$directory/output" 2>&1

    # A crash would show nothing about the simulation's checks, unless it is
    # UBSan that has ended the run.
    verdict=$(grep '^SEED=' "$directory/output" | grep -v crashed)
    ! grep -q 'runtime error' "$directory/output" ||
        verdict="$(grep -o '^SEED=[0-9]*' "$directory/output"): undefined behaviour"
    [ -n "$story$verdict" ] || missed=$((missed + 1))
    [ "$runs" != 0 ] || verdict=skipped
    printf '%-21s %-5.2s %.52s\n' "$name" "${story##*/}" "${verdict:-not found}"
done
echo "$(($(echo "$names" | wc -w) - missed)) caught, $missed missed"
[ "$missed" = 0 ]
