#!/bin/sh
# mutants.sh - Check that the simulation detects deliberate bugs.
#
# Usage: test/tools/mutants.sh [NAME...]
#
# For each mutant in test/sim/mutants.list, or each one that is named, build the
# simulation with that bug and run it until a run fails. The script fails if a
# mutant survives, does not compile, or no longer matches the source.
#
# Environment variables:
#   RUNS=n               A mutant survives if n runs pass (default 20000).
#   CPPFLAGS=-DNDEBUG    Turn off the server's assertions.
#   NO_INVARIANTS=1      Turn off the simulation's invariant checks.
set -u
cd "$(dirname "$0")/../.." || exit 1
. test/lib/mutate.sh

runs=${RUNS:-20000}

# Test one mutant and print the verdict. Succeed if the mutant was caught.
test_mutant() {
    name=$1
    directory=build/mutants/$name
    output=$directory/output
    mkdir -p "$directory"

    if ! mutant_apply "$name" "$directory/estoraje.c" >"$output" 2>&1; then
        echo "FAILED $name: $(cat "$output")"
        return 1
    fi
    # shellcheck disable=SC2086 # CPPFLAGS may hold several words.
    if ! simulation_build "$directory" ${CPPFLAGS-} 2>"$output"; then
        echo "FAILED $name does not compile: $(grep -m 1 error "$output")"
        return 1
    fi
    if SEED=1 RUNS=$runs FAIL_FAST=1 "$directory/sim" >"$output" 2>&1; then
        echo "FAILED $name survived $runs runs"
        return 1
    fi
    if grep -q 'the simulator cannot continue' "$output" ||
        ! reason=$(grep -m 1 '^SEED=' "$output"); then
        echo "FAILED $name crashed the simulation; see $output"
        return 1
    fi
    echo "caught $name: $reason"
}

# The script calls itself through xargs in order to test two mutants at a time.
if [ "${1-}" = --one ]; then
    test_mutant "$2"
    exit
fi

# shellcheck disable=SC2046 # The names contain no spaces.
[ $# -gt 0 ] || set -- $(mutant_names)
rm -rf build/mutants
mkdir -p build/mutants
printf '%s\n' "$@" | xargs -n 1 -P 2 test/tools/mutants.sh --one |
    tee build/mutants/verdicts

caught=$(grep -c '^caught ' build/mutants/verdicts)
echo "$caught of $# mutants were caught"
[ "$caught" -gt 0 ] && [ "$caught" -eq $# ]
