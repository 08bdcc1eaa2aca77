#!/bin/sh
# Plant each bug of mutants.list in a copy of the server. Report which story
# shows it, and which seed finds it first. The server's own assertions are off.
#
# Usage: mutants.sh SIM                    Test all, or those in $ONLY.
#        mutants.sh --plant NAME FILE      Write one to a file; describe it.
#                                          $MUTANTS may name another list.
#        mutants.sh --try SIM NAME STORY   Print one row of the report.
#
# A mutant gets up to RUNS random runs. It must be caught in one way or another.
# MUTANT_JOBS of them are tried side by side, by default one for each core.
set -u

# Only their stories find these, so they get random runs only if RUNS is set.
STORY_ONLY='clean-slate late-have misplaced-note no-old-requests one-witness skipped-epoch slow-bystander'

# This file lists the mutants that have been caught so far.
CAUGHT=build/mutants/caught

# mutants.list calls this function for each of its entries.
mutant() {
    [ "$1" = "$wanted" ] || return 0
    echo "$2"
    shift 2
    for edit in "$@"; do
        sed -i.old "$edit" "$file" || exit 1
        if cmp -s "$file" "$file.old"; then
            echo "This edit in $MUTANTS no longer applies: $edit" >&2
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
    . "${MUTANTS:=test/sim/mutants.list}"
    echo "$MUTANTS has no mutant named $wanted." >&2
    exit 1
fi

# STORY is the name of the story that shows the mutant, or "-".
if [ "$1" = --try ]; then
    sim=$2
    name=$3
    story=${4#-}
    directory=build/mutants/$name
    mkdir -p "$directory"
    "$0" --plant "$name" "$directory/estoraje.c" >/dev/null || exit 1
    test/sim/build.sh "$directory/estoraje.c" "$directory" -O1 -DNDEBUG \
        -fsanitize=shift -fno-sanitize-recover || exit 1
    runs=${RUNS:-3000}
    case " $STORY_ONLY " in *" $name "*) runs=${RUNS:-0} ;; esac
    RUNS=$runs FAILURES=1 "$sim" "$directory/server.so" >"$directory/output" 2>&1

    # A crash would show nothing about the simulation's checks, unless it is
    # UBSan that has ended the run.
    verdict=$(grep '^SEED=' "$directory/output" | grep -v crashed)
    ! grep -q 'runtime error' "$directory/output" ||
        verdict="$(grep -o '^SEED=[0-9]*' "$directory/output"): undefined behaviour"
    [ -z "$story$verdict" ] || echo "$name" >>"$CAUGHT"
    [ "$runs" != 0 ] || verdict=skipped
    printf '%-21s %-5.2s %.52s\n' "$name" "$story" "${verdict:-not found}"
    exit 0
fi

# Every rule of the server must have a mutant with its name.
names=$(sed -n 's/^mutant \([^ ]*\).*/\1/p; s/.*RULE "\([^"]*\)".*/\1/p' \
    test/sim/mutants.list estoraje.c | tr ' ' - | sort -u |
    grep -Ex "${ONLY:-.*}") ||
    { echo "No mutant matches ONLY=${ONLY-}." >&2 && exit 1; }
mkdir -p build/mutants
: >"$CAUGHT"
printf '%-21s %-5s %s\n' MUTANT STORY 'RANDOM RUNS'

# Stories share the servers that they build, so we run only one at a time.
for name in $names; do
    story=$(grep -lx "> without $name" test/stories/*.txt | head -n 1)
    [ -z "$story" ] || test/sim/story.sh "$1" print "$story" >/dev/null || story=
    story=${story##*/}
    echo "$name ${story:--}"
done | xargs -n 2 -P "${MUTANT_JOBS:-$(nproc)}" "$0" --try "$1"

caught=$(wc -l <"$CAUGHT")
missed=$(($(echo "$names" | wc -w) - caught))
echo "$caught caught, $missed missed"
[ "$missed" = 0 ]
