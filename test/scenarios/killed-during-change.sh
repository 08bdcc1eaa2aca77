#!/bin/sh
# The cluster grows from one node to three and shrinks again, several times. At
# a random moment of each change, either one node or all nodes are killed and
# restarted. The change must complete anyway.
#
# SEED repeats the random choices of an earlier run. ROUNDS makes a run longer.
. test/lib/operations.sh

SEED=${SEED:-$$}
ROUNDS=${ROUNDS:-4}
LONGEST_DELAY_MS=3000

scenario="$scenario (SEED=$SEED)"
random_state=$SEED

# next_random LIMIT
# Set $random to a number below the limit, with the generator of C's rand().
next_random() {
    random_state=$(((random_state * 1103515245 + 12345) % 2147483648))
    random=$((random_state / 65536 % $1))
}

# Kill one node in odd rounds, and all nodes in even rounds. A node that is
# being removed may have exited already.
crash_and_restart() {
    next_random 3
    victims=$((random + 1))
    if [ $((round % 2)) = 0 ]; then
        victims='1 2 3'
    fi
    next_random $LONGEST_DELAY_MS
    sleep "${random}e-3"
    # shellcheck disable=SC2086 # Each node is a separate argument.
    kill_nodes $victims 2>/dev/null
    for node in $victims; do
        restart_node "$node"
    done
}

# is_last_to_stay NODE
# The status 202 means that a removal was accepted, not that it is in the view.
is_last_to_stay() {
    [ "$(members "$1" | grep -cv '"status":"Leaving"')" = 1 ]
}

start_first_node
start_writer
last=1
for round in $(seq "$ROUNDS"); do
    next=$((last % 3 + 1))
    other=$((next % 3 + 1))

    join $next $last
    join $other $last
    crash_and_restart
    expect_fault_tolerance

    remove $last $next
    remove $other $next
    wait_for 20 "the view to record the removals" is_last_to_stay $next
    crash_and_restart
    for node in $last $other; do
        expect_exit "n$node" $EXIT_REMOVED
        rm -rf "$dir/n$node"
    done
    wait_until_settled
    last=$next
done
pass_if_nothing_is_lost $last
