#!/bin/sh
# make test-locks: Commands of estoraje-files that meet at one place. node/races.c tries many
# orders of their requests. Here are waiting, renewing, signals, and a store that is full.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS=haproxy
. test/support/commands.sh
create_samples

count_locks() { list_keys | grep -c //lock-; }

# hold PATTERN COMMAND...: Start the command, and stop it before a request that matches, until `let_go`.
hold() {
    rm -f /run/go
    before "$1" 'until [ -e /run/go ]; do sleep 0.05; done'
    shift
    "$@" >/run/held 2>&1 &
    held=$!
    eventually test -e /run/once
}
let_go() { touch /run/go && wait $held; }

# waits_for WHOM COMMAND...: Start the command, which says that it waits. `wait $waiter` gives its exit code.
waits_for() {
    whom=$1 && shift && : >/run/waited
    "$@" >/run/waited 2>&1 &
    waiter=$!
    eventually grep "^waiting for $whom; .* at most 10 minutes" /run/waited
}

begin "Another tree waits, says so once, and is then refused"
hold 'PUT place/$' put one place
waits_for "a put at http://$node/place" put two place
run prints '4 tree unfinished place' listed ''
run let_go
wait $waiter && fail 'both trees have been stored'
run prints 1 grep -c waiting /run/waited
run grep 'has another tree' /run/waited
fetches place one
run prints 0 count_locks

step "So does a tree above or inside it"
hold 'PUT outer/sub/$' put two outer/sub
waits_for 'a put at .*/outer/sub' put one outer
run let_go
wait $waiter || run grep 'outer/sub has a tree' /run/waited
hold 'PUT outer2/$' put one outer2
waits_for 'a put at .*/outer2' put two outer2/new
run let_go
wait $waiter || run grep 'inside the tree' /run/waited
run prints '2 tree complete outer/sub 4 tree complete outer2' sh -c \
    "estoraje-files ls $node | grep outer | cut -f 2- | sed 's,http://$node/,,' | xargs"

begin "The same tree does not wait, and neither does anything else in its folder"
hold 'PUT builds/1/$' put one builds/1
for words in 'put one' 'put two' 'put large' 'put small' rm; do
    case $words in 'put one') key=1 ;; rm) key=two ;; *) key=${words#* } ;; esac
    # shellcheck disable=SC2086 # This is a list.
    run estoraje-files $words $node/builds/$key
    cp /run/output /run/said && run sh -c '! grep waiting /run/said'
done
run let_go
fetches builds/1 one

step "Puts that really run at once leave one whole tree, and those of the same tree all succeed"
for round in 1 2 3; do
    put one at-once/$round >/dev/null 2>&1 &
    if put two at-once/$round >/dev/null 2>&1; then
        wait $! && fail 'both puts have succeeded'
        fetches at-once/$round two
    else
        run wait $!
        fetches at-once/$round one
    fi
done
put one same >/dev/null &
run put one same
run wait $!
fetches same one

begin "A small file waits for a large one, and replaces it"
succeeds put small image
hold 'PUT image/$' put large image
run prints '6 file replacing image' listed ''
waits_for 'a put at .*/image' put small image
run let_go
run wait $waiter
has_only image

begin "An rm that has waited spares what has been stored again, and removes what has not"
succeeds put one build
hold 'PUT build/$' put one build
waits_for 'a put at .*/build' remove build
run let_go
wait $waiter && fail 'rm has succeeded'
run grep 'has been stored again meanwhile' /run/waited
fetches build one
store build//lock-small-0123456789abcdef=
waits_for 'a put at .*/build' remove build
expire_locks
run wait $waiter
has_only ''

begin "A lock expires after ten minutes, and stays after a write without a clear answer"
before 'PUT doubt/a' 'send | sed "s/ 200 / 504 /"; exit'
succeeds put one doubt
run sh -c "curl -sI '$node/$(list_keys doubt//lock-)' | grep -E '^TTL: (5[0-9][0-9]|600)'"
succeeds put one doubt
run prints 1 count_locks

begin "A lock that nobody has renewed for ten minutes does not count, whatever our own clock says"
store old//lock-small-0123456789abcdef=
for shift in 9000 -9000; do
    waits_for 'a put at .*/old' env CLOCK_SHIFT=$shift estoraje-files put one $node/old
    kill $waiter && wait $waiter
done
start_proxy 'http-request set-header TTL 604800
    http-request set-var(txn.is_old) bool(true) if { path_end 0123456789abcdef }
    http-response set-header ETag "\"0000000000000001-0\"" if { var(txn.is_old) -m found }'
store old//lock-db-0123456789abcdef=
succeeds estoraje-files put one $proxy/old
run sh -c '! grep waiting /run/said'
run prints old//lock-db-0123456789abcdef list_keys old//lock

# With this speed, a minute takes two seconds.
begin "A slow put renews its lock each minute, and aborts if it has not done so for four"
before 'PUT slow/a' 'until [ "$(grep -c "^PUT slow//lock" /run/calls)" -gt 5 ]; do sleep 0.1; done'
succeeds env SPEED=30 estoraje-files put one $node/slow
run prints 1 sh -c "grep '^PUT slow//lock' /run/calls | sort -u | wc -l"
wrap_curl '! asks "PUT lost/a" || exec sleep 600
    ! asks "PUT lost//lock" || ! grep -q "^PUT lost/a" /run/calls || exit 7'
fails 1 'has not been renewed for four minutes' env SPEED=30 estoraje-files put one $node/lost
run prints '' list_keys lost/a
run prints 1 count_locks

begin "After SIGTERM, the requests under way may end, and the lock goes"
for signal in TERM INT; do
    before 'PUT stopped/a' "kill -s $signal \$PPID; sleep 0.5"
    fails 1 'stopped by a signal' env --default-signal estoraje-files put one $node/stopped
    run prints 1 curl -s $node/stopped/a
    run prints 0 count_locks
done

step "If they do not end, the lock stays, and only the same put goes on at once"
before 'PUT stopped/a' 'kill $PPID; exec sleep 600'
fails 1 'stopped by a signal' env SPEED=10 estoraje-files put one $node/stopped
run prints 1 count_locks
succeeds put one stopped

begin "rm works on a store that is really full"
mkdir /run/tight && run mount -t tmpfs -o size=140m none /run/tight
estoraje -port 8005 -dataPath /run/tight/data 2>/dev/null &
tight=$!
eventually curl -f localhost:8005/_ready
for path in large one; do succeeds estoraje-files put $path localhost:8005/$path; done
run fallocate -l 50m /run/tight/other
eventually sh -c "curl -s localhost:8005/_metrics | grep -x 'estoraje_disk_full 1'"
fails 1 507 estoraje-files put two localhost:8005/two
for path in one large; do succeeds estoraje-files rm localhost:8005/$path; done
run prints '' curl -s 'localhost:8005/?list'
kill $tight && wait $tight && umount /run/tight

step "There, it waits for other locks, and looks for them before each batch"
full='http-request return status 507 if METH_PUT'
succeeds put one build
start_proxy "$full"
before 'DELETE build/a' "\$real -s -d '' $node/build//lock-small-0123456789abcdef"
waits_for 'a put at .*/build' estoraje-files rm $proxy/build
run curl -f $node/build/
curl -s $node/build/ >/run/list && run curl -f --data-binary @/run/list $node/build/ -: -f --data-binary @one/a $node/build/a \
    -: -f --data-binary @one/sub/b $node/build/sub/b
expire_locks
wait $waiter && fail 'rm has gone on after a put'
fetches build one

step "A jump of its own clock does not make it take a lock for old"
store build//lock-small-0123456789abcdef= && wrap_curl :
waits_for 'a put at .*/build' env CLOCK_RUSH=700 estoraje-files rm $proxy/build
eventually sh -c '[ "$(grep -c "^HEAD build//lock" /run/calls)" -gt 3 ]'
kill $waiter && wait $waiter
run prints 1 count_locks

step "Without a lock of its own, it gives up waiting for one that stays the same for ten minutes"
store build//lock-small-0123456789abcdef=
unset PAUSES
succeeds env SPEED=300 estoraje-files rm $proxy/build
run grep waiting /run/said
has_only ''

step "All steps have passed"
