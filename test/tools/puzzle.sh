#!/bin/sh
# puzzle.sh - Find a bug in the server from what its clients observed.
#
#   make puzzle        Start a puzzle, or check your fix for the current one.
#   make puzzle hint   Name the function; the second time, describe the bug.
#   make puzzle new    Discard the current puzzle and start another.
#
# A puzzle is a random mutant (see test/sim/mutants.list) in Part I of a copy of
# the server. The assertions and the invariant checks are turned off, because
# they would point straight at the bug.
set -u
cd "$(dirname "$0")/../.." || exit 1
. test/lib/mutate.sh

directory=build/puzzle
source=$directory/estoraje.c # The player edits this file.
trace=$directory/trace.txt
state=$directory/.state # The solution and other files that are not for players.

SEARCH_RUNS=500 # A mutant is used if clients notice it within this many runs.
CHECK_RUNS=5000 # A fix is accepted if this many runs pass.
export NO_INVARIANTS=1

# Build the player's copy and do $1 runs. Succeed if all of them pass.
simulate() {
    if ! simulation_build $directory -DNDEBUG; then
        echo "$source does not compile. If you have updated the" >&2
        echo "repository since the puzzle began, run \`make puzzle new\`." >&2
        exit 1
    fi
    SEED=1 RUNS=$1 $directory/sim >$state/output 2>&1
}

# Of the latest runs, print the seed of the one in which request $1, a regular
# expression, broke linearizability the soonest. Print nothing if there is none.
earliest_violation() {
    sed -n "s/^SEED=\([0-9]*\): .* explains #\([0-9]*\) $1.*/\2 \1/p" \
        $state/output | sort -n | sed -n '1s/.* //p'
}

# Print the seed of the violation that is easiest to understand, if any.
best_seed() {
    { earliest_violation read; earliest_violation ''; } | head -n 1
}

shuffled_mutant_names() {
    for name in $(mutant_names); do
        echo "$(od -An -N2 -tu2 /dev/urandom) $name"
    done | sort -n | awk '{ print $2 }'
}

# Print the names of the functions in which the copy differs from the server.
changed_functions() {
    for line in $(diff estoraje.c $source | grep -o '^[0-9][0-9]*'); do
        head -n "$line" estoraje.c | grep '^[a-z].*(' | tail -n 1 |
            sed 's/(.*//; s/.*[ *]//'
    done | uniq
}

# Succeed if the copy differs from the server only in Part I.
is_bug_in_part_one() {
    after_part_one='/= Part II:/,$p'
    [ "$(sed -n "$after_part_one" estoraje.c)" = \
        "$(sed -n "$after_part_one" $source)" ]
}

# Try mutants until one of them breaks linearizability.
start_puzzle() {
    echo "Looking for a bug that clients can observe. This can take a minute."
    rm -rf $directory
    mkdir -p $state
    for name in $(shuffled_mutant_names); do
        mutant_apply "$name" $source || exit 1
        is_bug_in_part_one || continue
        simulate $SEARCH_RUNS
        [ -n "$(best_seed)" ] || continue
        changed_functions >$state/functions
        cp $source $state/tested.c
        echo "$name" >$state/name
        return
    done
    echo "No mutant broke linearizability in $SEARCH_RUNS runs." >&2
    exit 1
}

# Replay the best of the failed runs and explain it.
show_puzzle() {
    seed=$(best_seed)
    if [ -z "$seed" ]; then
        echo "The simulation fails, although not because of a wrong response:"
        grep -m 1 '^SEED=' $state/output || echo "It crashed."
        echo "Edit $source and run \`make puzzle\` again."
        return
    fi
    SEED=$seed RUNS=1 $directory/sim >$trace 2>&1
    cat <<END

$source is a copy of the server with one bug in Part I.
A simulated cluster (nodes h0 to h4) ran that copy. This is what happened to
one key, and to the partition that holds it. Times are in seconds.

END
    awk -f test/tools/puzzle.awk $trace
    cat <<END

How to read this:
  - Each request is listed when it ends. Requests that overlap in time may take
    effect in either order. "..." stands for omitted lines.
  - The first replica is the leader. A node that is not a replica may still
    receive the log, as a learner.
  - "last" and "committed" are versions (epoch.counter) in the node's log, which
    also holds other keys.

No correct store could have given all of these responses. The marked one is the
first that cannot be explained; the wrong one is that one or one near it.

Compare this with the rules in the chapter "Why it is safe", fix the bug in
$source, and run \`make puzzle\` again.
If you are stuck, run \`make puzzle hint\` or read $trace.
END
}

describe_bug() {
    mutant_description "$(cat $state/name)"
}

# If the player has edited the server, test it. Otherwise repeat the puzzle.
check_solution() {
    if ! cmp -s $source $state/tested.c; then
        echo "Testing your change in $CHECK_RUNS runs. This can take a minute."
        if simulate $CHECK_RUNS; then
            echo "Solved: all runs passed. This was the bug:"
            echo "  $(describe_bug)"
            echo "Run \`make puzzle new\` for another one."
            return
        fi
        cp $source $state/tested.c
        echo "Not solved yet: $(tail -n 1 $state/output)."
    fi
    show_puzzle
}

show_hint() {
    if [ ! -e $state/name ]; then
        echo "There is no puzzle yet. Run \`make puzzle\` to start one."
        return
    fi
    sed 's/.*/Look at &()./' $state/functions
    if [ -e $state/hinted ]; then
        describe_bug
    else
        echo "Ask for another hint to learn what goes wrong there."
        touch $state/hinted
    fi
}

if [ "${1-}" = hint ]; then
    show_hint
elif [ "${1-}" = new ] || [ ! -e $state/name ]; then
    start_puzzle
    show_puzzle
else
    check_solution
fi
