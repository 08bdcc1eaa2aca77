#!/bin/sh
# plants.sh - the simulated cluster must find what is wrong.
#
#   test/plants.sh [name...]
#
# Plants errors in copies of estoraje.c, one by one, each of which breaks a rule
# of replication, and runs histories until one fails. Says for each error how
# soon it was found. Environment: HISTORIES=n is how many must be enough.

cd "$(dirname "$0")/.." || exit 1
tmp=$(mktemp -d) || exit 1
trap 'rm -rf "$tmp"' EXIT
trap 'exit 1' HUP INT TERM
mkdir "$tmp/test"
cp ring.c ring.h "$tmp"
cp -R test/sim.c test/lib "$tmp/test"
only=" $* "
most=${HISTORIES:-20000}
passed=0
failed=0

plant() { # see test/plants
    name=$1
    what=$2
    shift 2
    case $only in "  " | *" $name "*) ;; *) return ;; esac
    cp estoraje.c "$tmp/estoraje.c"
    for edit; do
        sed "$edit" "$tmp/estoraje.c" >"$tmp/edited.c"
        if cmp -s "$tmp/estoraje.c" "$tmp/edited.c"; then
            echo "FAIL $name: the place for it is gone: $edit"
            failed=$((failed + 1))
            return
        fi
        mv "$tmp/edited.c" "$tmp/estoraje.c"
    done
    if ! ${CC:-cc} -std=c11 -D_POSIX_C_SOURCE=200809L -O1 -w -pthread \
        "$tmp/test/sim.c" -o "$tmp/sim" 2>"$tmp/out"; then
        echo "FAIL $name: it does not compile: $(grep -m1 error "$tmp/out")"
        failed=$((failed + 1))
        return
    fi
    done=0
    while [ "$done" -lt "$most" ]; do
        if ! SEED=$((done + 1)) HISTORIES=250 "$tmp/sim" >"$tmp/out" 2>&1; then
            why=$(grep -m1 '^SEED=' "$tmp/out" | cut -c1-90)
            echo "ok   $name: $what: within $((done + 250)), ${why:-a crash}"
            passed=$((passed + 1))
            return
        fi
        done=$((done + 250))
    done
    echo "FAIL $name: $what: not found in $done histories"
    failed=$((failed + 1))
}

. test/plants

echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
