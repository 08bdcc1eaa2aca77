#!/bin/sh
# Check that the functions that the documentation names exist (make check).
#
# A name counts if it is followed by (), and appears in the README or in what the
# tour prints.
set -eu
cd "$(dirname "$0")/../.."

status=0
for file in README.md test/scenarios/tour.sh; do
    # A shell function's definition is the only such name that begins a line.
    for name in $(grep -v '^[a-z_]*() {' $file | grep -oE '[a-z]+_[a-z_0-9]+\(\)' |
        tr -d '()' | sort -u); do
        grep -qE "^([a-z].*[ *])?$name\(" estoraje.c ring.c && continue
        echo "FAILED: $file names $name(), which does not exist."
        status=1
    done
done
exit $status
