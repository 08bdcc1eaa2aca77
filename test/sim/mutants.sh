#!/bin/sh
# Plant each bug of mutants.list in a copy of the server, and see that the
# simulation catches it. The server's own assertions are turned off.
#
# Usage: mutants.sh SIM               Test all mutants, or those in $ONLY.
#        mutants.sh --plant NAME FILE   Only write one mutant to a file.
set -u

# plant FILE EDIT...
plant() {
    file=$1
    shift
    cp estoraje.c "$file"
    for edit in "$@"; do
        sed "$edit" "$file" >"$file.new"
        if cmp -s "$file" "$file.new"; then
            echo "This edit in mutants.list no longer applies: $edit" >&2
            return 1
        fi
        mv "$file.new" "$file"
    done
}

# catch NAME EDIT...
catch() {
    directory=build/mutants/$1
    shift
    mkdir -p "$directory"
    plant "$directory/estoraje.c" "$@" || return 1
    test/sim/build.sh "$directory/estoraje.c" "$directory" -O1 -DNDEBUG ||
        return 1
    RUNS=${RUNS:-30000} FAILURES=1 "$simulation" "$directory/server.so" \
        >"$directory/output" 2>&1

    # A crash would show nothing about the simulation's checks.
    grep '^SEED=' "$directory/output" | grep -v -m 1 'signal'
}

if [ "$1" = --plant ]; then
    wanted=$2
    target=$3
    mutant() {
        [ "$1" = "$wanted" ] || return 0
        shift 2
        plant "$target" "$@" || exit 1
    }
    . test/sim/mutants.list
    exit
fi

simulation=$1
caught=0
missed=0
mutant() {
    name=$1
    shift 2
    echo "$name" | grep -Eqx "${ONLY:-.*}" || return 0
    if verdict=$(catch "$name" "$@"); then
        caught=$((caught + 1))
    else
        verdict='NOT CAUGHT'
        missed=$((missed + 1))
    fi
    printf '%-18s %.61s\n' "$name" "$verdict"
}
. test/sim/mutants.list

rules=$(grep -o '[A-Z]* RULE:' estoraje.c | cut -d ' ' -f 1)
for rule in $rules; do
    if ! grep -qi "^mutant $rule " test/sim/mutants.list; then
        echo "The $rule RULE has no mutant."
        missed=$((missed + 1))
    fi
done
echo "$caught caught, $missed missed"
[ "$missed" = 0 ]
