#!/bin/sh
# Run the targets in test/fuzz/, one after another (make fuzz).
#
# Usage: fuzz.sh SECONDS [TARGET...]
#
# Each target runs for SECONDS. The inputs that it finds useful are kept in
# build/fuzz/TARGET/, so the next run continues where this one has stopped. The
# exit status is 1 if any target fails.
set -u
cd "$(dirname "$0")/../.." || exit 1

FUZZER=build/fuzz/fuzzer
INPUT_BYTES_MAX=20000 # This is more than the limit on HTTP headers.
INPUT_SECONDS_MAX=20

seconds=$1
shift
[ $# -gt 0 ] || set -- http peer view etcd log

# Every input creates a data directory, which is fastest in memory.
TMPDIR=$(mktemp -d -p /dev/shm 2>/dev/null || mktemp -d) || exit 1
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT
trap 'exit 130' INT TERM HUP

# fuzz TARGET
fuzz() {
    corpus=$PWD/build/fuzz/$1
    dictionary=test/fuzz/$1.dict
    [ -e "$dictionary" ] || dictionary=
    mkdir -p "$corpus"
    TARGET=$1 SEEDS=$corpus $FUZZER -max_total_time="$seconds" \
        -max_len=$INPUT_BYTES_MAX -timeout=$INPUT_SECONDS_MAX \
        ${dictionary:+-dict="$dictionary"} -artifact_prefix="$corpus-" \
        "$corpus" >"$corpus.log" 2>&1
}

status=0
for target in "$@"; do
    log=build/fuzz/$target.log
    if fuzz "$target"; then
        awk -v target="$target" '$2 == "DONE" {
            printf "passed  %s: %d inputs, %d edges covered\n",
                target, substr($1, 2), $4
        }' "$log"
        continue
    fi
    status=1
    echo "FAILED  $target: the full report is in $log"
    grep -E 'FAILED|ERROR|runtime error|^ +#[0-9] |\(\): ' "$log" | head -n 12
    sed -n "s|.*Test unit written to |To repeat: TARGET=$target VERBOSE=1 $FUZZER |p" \
        "$log"
done
exit $status
