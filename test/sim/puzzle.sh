#!/bin/sh
# Hide one bug in Part I of a copy of the server, and show what the clients saw.
#
#   make puzzle        Start a puzzle, or test your fix for the current one.
#   make puzzle-hint   Say what the bug does.
#   make puzzle-new    Start another puzzle.
#
# Usage: puzzle.sh SIM [hint|new]
#
# The bug is one of mutants.list. The assertions and the checks that look inside
# the nodes are turned off, because they would point straight at it.
set -u
simulation=$1
directory=build/puzzle
source=$directory/estoraje.c # The player edits this file.
hidden=$directory/.hidden
export CLIENTS_ONLY=1

# simulate RUNS
# Test the copy. Set $seed to the failed run that is the shortest to tell.
simulate() {
    test/sim/build.sh $source $hidden -O1 -DNDEBUG || exit 1
    RUNS=$1 FAILURES=50 "$simulation" $hidden/server.so >$hidden/output 2>&1
    status=$?
    seed=$(awk -F '[=:# ]+' '/not linearizable/ { print $3, $2 }' \
        $hidden/output | sort -n | sed -n '1s/.* //p')
    return $status
}

is_bug_in_part_one() {
    [ "$(sed -n '/= Part II:/,$p' estoraje.c)" = \
        "$(sed -n '/= Part II:/,$p' $source)" ]
}

# Try the mutants in random order, until the clients notice one.
start_puzzle() {
    echo "Looking for a bug that clients can see. This can take a minute."
    rm -rf $directory
    mkdir -p $hidden
    names=$(awk '/^mutant / { print $2 }' test/sim/mutants.list | shuf)
    for name in $names; do
        bug=$(test/sim/mutants.sh --plant "$name" $source) || exit 1
        is_bug_in_part_one || continue
        simulate 1000
        [ -n "$seed" ] || continue
        echo "$bug" >$hidden/bug
        return
    done
    echo "The clients have noticed none of the bugs." >&2
    exit 1
}

# Print the latest faults, views and requests on the key, up to the request that
# the simulation blames.
tell_story() {
    SEED=$seed "$simulation" $hidden/server.so >$directory/trace.txt 2>&1
    # shellcheck disable=SC2046 # The words are "#ID on KEY".
    set -- $(sed -n 's/^SEED=[0-9]*: //p' $directory/trace.txt)
    awk -v id="$1" -v key="$3" '
        / says:| renames / || ($2 ~ /^#/ && $4 !~ key) { next }
        /(GET|HEAD|LIST).*: (no response|503)$/ { next }
        $2 == id { print $0 "   <== IMPOSSIBLE"; exit }
        { print }' $directory/trace.txt | tail -n 30
}

show_puzzle() {
    cat <<END

$source is a copy of the server with one bug in Part I. A
simulated cluster has run it. This is what happened to one key, in seconds:

$(tell_story)

Requests are listed when they end, and "value #7" is what request #7 has put. A
view lists three chains, such as "[9] ab(c)" for epoch 9, head a and learner c.

No correct store could give all these responses. The marked one is the first
that cannot be explained. Compare the story with "Why it is safe", fix the copy,
and run \`make puzzle\` again. If you are stuck, read $directory/trace.txt
or run \`make puzzle-hint\`.
END
}

if [ "${2-}" = new ] || [ ! -e $hidden/bug ]; then
    start_puzzle
    show_puzzle
elif [ "${2-}" = hint ]; then
    cat $hidden/bug
elif simulate 2000; then
    echo "Solved: all runs have passed. This was the bug:"
    cat $hidden/bug
    echo "Run \`make puzzle-new\` for another one."
elif [ -n "$seed" ]; then
    show_puzzle
else
    echo "Not solved yet. The responses are right, but something else fails:"
    grep -m 1 '^SEED=' $hidden/output
fi
