#!/bin/sh
# Run one cmocka program, and print the tests that fail and a line with counts.
# The full output is kept in PROGRAM.log.
#
# Usage: run.sh PROGRAM
set -u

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
    /^\[==========\] .* run/ { exit }
    /^\[ RUN      \]/ { output = "" }
    { output = output $0 "\n" }
    /^Skipped because/ { print }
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
        exit failed > 0
    }' "$1.log"
