#!/bin/sh
# Runs test programs for `make test` and reports their results.
#
#   report.sh run PROGRAM COMMAND...
#       Runs COMMAND, with its output in PROGRAM.out, and writes the result to
#       PROGRAM.result. Prints the result, and also the output if it failed.
#
#   report.sh summary RESULT_FILE...
#       Repeats the results that had failures or skips, and prints the totals.
#       Exits with 1 unless every program passed.
set -u

# Prints the counts of a cmocka program, followed by one line per skipped test
# with the reason that skip_because() gave. For any other program, prints the
# last line of its output.
describe_output() {
    awk '
        /^\[ RUN +\] / {
            started++
            test = $NF
            reason = "no reason given"
            running = 1
        }
        sub(/^    skipped: /, "") { reason = $0 }
        running && /^\[ +OK \] / { passed++; running = 0 }
        running && /^\[ +SKIPPED \] / {
            skipped++
            reasons = reasons "\n    skipped " test ": " reason
            running = 0
        }
        { last_line = $0 }
        END {
            failed = started - passed - skipped
            if (started == 0)
                print last_line
            else
                printf "%d passed, %d failed, %d skipped%s\n",
                    passed, failed, skipped, reasons
        }' "$1"
}

run() {
    program=$1
    shift
    started_at=$(date +%s)
    if "$@" >"$program.out" 2>&1 </dev/null; then
        verdict=passed
    else
        verdict=FAILED
        cat "$program.out"
    fi
    seconds=$(($(date +%s) - started_at))
    details=$(describe_output "$program.out")
    printf '%s %s, %d s: %s\n' "$verdict" "${program##*/}" "$seconds" \
        "$details" | tee "$program.result"
    [ "$verdict" = passed ]
}

summary() {
    failed=0
    skipped=0
    echo
    for result in "$@"; do
        if [ ! -e "$result" ]; then
            name=$(basename "$result" .result)
            echo "FAILED $name: the program was not built" >"$result"
        fi
        skips=$(grep -c '^    skipped ' "$result")
        skipped=$((skipped + skips))
        if grep -q '^FAILED ' "$result"; then
            failed=$((failed + 1))
            cat "$result"
        elif [ "$skips" -gt 0 ]; then
            cat "$result"
        fi
    done
    echo "Programs: $(($# - failed)) passed, $failed failed." \
        "Skipped tests: $skipped."
    [ "$failed" -eq 0 ]
}

case ${1-} in
run | summary) "$@" ;;
*)
    echo "usage: $0 run PROGRAM COMMAND... | summary RESULT_FILE..." >&2
    exit 2
    ;;
esac
