#!/bin/sh
# Eight contenders run the README's lock recipe while holders and leaders are
# killed. No two may hold the lock at once, and the fencing tokens must increase.
. test/lib/operations.sh

CONTENDERS="1 2 3 4 5 6 7 8"
TTL_SECONDS=10

recipe "A lock" 1 >"$dir/with-lock"
touch "$dir/holders"

# The job takes a lock in the kernel too, which lasts exactly as long as the job
# lives. It adds the line "TOKEN PID NODE" to the file "holders". If it finds the
# file "long", it takes that file and runs until it is killed.
cat >"$dir/job" <<'END'
cd "$1" && exec 9>mutex
flock -n 9 || echo "$FENCING_TOKEN" >>overlaps
echo "$FENCING_TOKEN $$ $2" >>holders
mv long running 2>/dev/null && exec sleep 100
exec sleep 0.5
END

# contend NUMBER
# Each attempt has a process group, which stands for the contender's machine.
contend() {
    node=$(($1 % 3 + 1))
    while :; do
        no_proxy='*' setsid sh "$dir/with-lock" "$(url "$node")/lock" \
            sh "$dir/job" "$dir" "$node" &
        echo $! >"$dir/with-lock$1.pid"
        wait
    done
}

holder_count() {
    wc -l <"$dir/holders"
}

has_more_holders_than() {
    [ "$(holder_count)" -gt "$1" ]
}

wait_for_next_holder() {
    wait_for 60 "the lock to change hands" \
        has_more_holders_than "$(holder_count)"
}

# Make the next holder keep the lock, and set $holder_pid and $holder_node.
wait_for_long_job() {
    touch "$dir/long"
    wait_for 60 "a long job to start" rm "$dir/running"
    holder_pid=$(tail -n 1 "$dir/holders" | cut -d ' ' -f 2)
    holder_node=$(tail -n 1 "$dir/holders" | cut -d ' ' -f 3)
}

# Kill the leader of the lock's partition, and set $leader.
kill_leader() {
    leader=$(curl "$(url 1)/_nodes/lock" | sed 's/]*:8000.*//; s/.*[^0-9]//')
    kill_node "$leader"
}

restart_leader() {
    restart_node "$leader"
    wait_until_settled
}

start_cluster
for contender in $CONTENDERS; do
    spawn "contender$contender" contend "$contender"
done

# The leader dies while the lock is passed around.
for _ in 1 2 3; do
    wait_for_next_holder
    kill_leader
    wait_for_next_holder
    wait_for_next_holder
    restart_leader
done

# Renewals keep the lock beyond its TTL. Then the holder's node hangs, and the
# job must be stopped before the lock expires.
wait_for_long_job
sleep $((TTL_SECONDS + 3))
kill -0 "$holder_pid" || fail "a holder lost the lock in a healthy cluster"
send_signal STOP "n$holder_node"
wait_for_next_holder
send_signal CONT "n$holder_node"
wait_until_settled

# The holder's machine and the leader die together.
wait_for_long_job
kill -KILL "-$holder_pid"
kill_leader
wait_for_next_holder
restart_leader
wait_for_next_holder

[ ! -e "$dir/overlaps" ] ||
    fail "these tokens were not the only holder: $(cat "$dir/overlaps")"
cut -d ' ' -f 1 "$dir/holders" | LC_ALL=C sort -cu ||
    fail "the fencing tokens did not increase"
pass "$(holder_count) holders, one at a time and with increasing tokens"
