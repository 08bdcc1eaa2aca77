#!/bin/sh
# Run one cmocka program, and print the tests that fail and a line with counts.
# The full output is kept in PROGRAM.log.
#
# Usage: run.sh PROGRAM
#        run.sh --totals EXIT_CODE
#
# If RESULTS names a file, the counts and the reasons for skipping are collected
# there. The second form sums them up, after make has ended with EXIT_CODE.
set -u

if [ "$1" = --totals ]; then
    exec awk -v code="$2" '
        /^Skipped because/ { if (!seen[$0]++) print; next }
        { passed += $1; failed += $2; skipped += $3 }
        END {
            printf "%-20s %3d passed, %d failed, %d skipped\n",
                "Total", passed, failed, skipped
            if (code != 0 && failed == 0)
                print "But the stories or the simulation failed; see above."
            exit code
        }' "$RESULTS"
fi

# The tests must pass with the limit on open files that most users have.
# shellcheck disable=SC3045 # Every sh on Linux has ulimit -Sn.
ulimit -Sn 1024

# Old sanitizers crash at random under the address space randomization of
# recent kernels, so turn it off where that is allowed.
without_aslr=$(setarch -R echo setarch -R 2>/dev/null)

started=$(date +%s)
$without_aslr "$1" >"$1.log" 2>&1
code=$?

# A program that dies counts as one more failed test.
awk -v name="${1##*/}" -v code=$code -v seconds=$(($(date +%s) - started)) '
    BEGIN { results = ENVIRON["RESULTS"] }
    /^\[==========\] .* run/ { exit }
    /^\[ RUN      \]/ { output = "" }
    { output = output $0 "\n" }
    /^Skipped because/ && !seen[$0]++ {
        if (results) print >>results; else print
    }
    /^\[       OK \]/ { passed++; output = "" }
    /^\[  SKIPPED \]/ { skipped++; output = "" }
    /^\[  FAILED  \]/ { failed++; printf "%s", output; output = "" }
    END {
        if (output != "" || (code != 0 && failed == 0)) {
            failed++
            printf "%s%s ended with exit code %d\n", output, name, code
        }
        printf "%-20s %3d passed, %d failed, %d skipped in %d s\n",
            name, passed, failed, skipped, seconds
        if (results) printf "%d %d %d\n", passed, failed, skipped >>results
        exit failed > 0
    }' "$1.log"
