#!/bin/sh
# Run test programs, most of them side by side, and sum up their results.
#
# Usage: run.sh PROGRAM...
#
# A PROGRAM is a cmocka program, or "sim" for the stories and a short simulation.
# The script prints its progress, a line for each program, the output of each
# test that failed, and the reasons for skipping tests. The full output is kept
# in build/results/. JOBS is the number of programs that run at a time.
set -u
results=build/results

# The tests must pass with the limit on open files that most users have.
# shellcheck disable=SC3045 # Every sh on Linux has ulimit -Sn.
ulimit -Sn 1024

# Old sanitizers crash at random under the address space randomization of
# recent kernels, so turn it off where that is allowed.
without_aslr=$(setarch -R echo setarch -R 2>/dev/null)

# The simulation has a low priority, because the other tests run in real time.
simulate() {
    for target in stories sim; do
        echo "[ RUN      ] $target"
        RUNS=300 nice -n 19 make -s $target && echo "[       OK ] $target" ||
            echo "[  FAILED  ] $target"
    done
}

# summarize NAME EXIT_CODE SECONDS
# Read cmocka's output. A program that dies counts as one more failed test.
summarize() {
    awk -v name="$1" -v code="$2" -v seconds="$3" '
        /^\[==========\] .* run/ { exit }
        /^\[ RUN      \]/ { output = "" }
        { output = output $0 "\n" }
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
        }'
}

# run PROGRAM
run() {
    result=$results/${1##*/}
    started=$(date +%s)
    if [ "$1" = sim ]; then
        simulate >"$result.log" 2>&1
    else
        $without_aslr "$1" >"$result.log" 2>&1
    fi
    code=$?
    seconds=$(($(date +%s) - started))
    summarize "${1##*/}" "$code" "$seconds" <"$result.log" >"$result.summary"
    cat "$result.summary"
}

# collect SUFFIX PROGRAM...: Print these programs' logs or summaries.
collect() {
    suffix=$1
    shift
    for program in "$@"; do
        cat "$results/${program##*/}.$suffix"
    done
}

# show_progress PROGRAM...: Print a line every ten seconds, until the script ends.
show_progress() {
    started=$(date +%s)
    trap 'kill $!; wait; exit' TERM
    while kill -0 $$ 2>/dev/null; do
        sleep 10 >/dev/null 2>&1 &
        wait
        count=$(collect log "$@" | grep -c '^\[       OK \]')
        echo "... $count passed after $(($(date +%s) - started)) s"
    done
}

# Background jobs ignore Ctrl-C, so xargs starts this script for each program.
if [ "$1" = --one ]; then
    run "$2"
    exit
fi

# A program counts as failed until its summary says otherwise.
mkdir -p "$results"
for program in "$@"; do
    : >"$results/${program##*/}.log"
    echo "$program 0 passed, 1 failed" >"$results/${program##*/}.summary" || exit 1
done

show_progress "$@" &
printf '%s\n' "$@" | xargs -n 1 -P "${JOBS:-6}" "$0" --one
kill $!
wait

collect log "$@" | sed -n 's/^Skipped because/skipped because/p' | sort | uniq -c |
    sed 's/^ *//'

# The nodes' logs are long, so repeat each failure where it is easy to find.
collect summary "$@" | grep -E '^(ERROR:|\[  (ERROR |FAILED)  \])'

for program in "$@"; do
    tail -n 1 "$results/${program##*/}.summary"
done | awk '
    { passed += $2; failed += $4; skipped += $6 }
    END {
        printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped
        exit failed > 0 || passed + skipped == 0
    }'
