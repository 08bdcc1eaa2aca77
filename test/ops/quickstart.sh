#!/bin/sh
# make test-quickstart: Run the examples of README.md, and make start and make stop.
NEEDS='ps:procps lsof'
. test/support/sandbox.sh

step "Links"
find . -name '*.md' -exec grep -HoP '(\]\(|src=")\K[^:)"#]+(?=[)"#])' {} + >/run/links
while IFS=: read -r text path; do run test -e "${text%/*}/$path"; done </run/links

# has_heading FILE ANCHOR
has_heading() {
    sed -n 's/^##* //p' "$1" | tr '[:upper:] ' '[:lower:]-' | tr -cd '[:alnum:]\n-' | grep -x "$2"
}

step "Links to headings"
find . -name '*.md' -exec grep -HoP '\]\(\K[^:)#]*#[^)]+' {} + >/run/links
while IFS=':#' read -r text path anchor; do
    run has_heading "${text%/*}/${path:-${text##*/}}" "$anchor"
done </run/links

step "On another system, the tests and the benchmark print the README's Docker command, and compile nothing"
mkdir /run/macos && printf '#!/bin/sh\necho Darwin\n' >/run/macos/uname && chmod +x /run/macos/uname
docker=$(grep -x 'docker .* shell' README.md) || fail 'the README lacks that command'
for target in test test-http test-floods test-ops soak fuzz story stories counterexample sim mutants bench; do
    run sh -c "PATH=/run/macos:\$PATH make $target 2>&1 | head -n 1 | grep -F '$docker'"
done
run test ! -e build

# These stand in for GCC 15, which has all that the probe uses, and for Clang 18.
for compiler in "$CC -w -U__GNUC__ -D__GNUC__=15" "$CC -w -U__STDC_EMBED_FOUND__" missing; do
    step "With CC=$compiler, make prints one line, and neither fetches nor installs anything"
    for target in estoraje start install test test-http story bench; do
        make -W estoraje.c CC="$compiler" $target >/run/advice 2>&1
        run prints 2 echo $?
        run prints 1 grep -c '' /run/advice
        run grep 'GCC 16.*Getting a compiler' /run/advice
    done
done
run test ! -e build
run grep -x '### Getting a compiler' README.md

step "The targets that compile nothing need no compiler"
run make CC=missing estoraje install DESTDIR=/run/installed help stop
run sh -c 'make CC=missing status 2>&1 | grep "No node responds"'
run make CC=missing -n clean

step "The Dockerfile copies all that the build needs"
mkdir -p /run/src/.ops
run sh -ec "$(sed -n 's,^COPY \([^-].*\) /src/,cp \1 /run/src/,p' .ops/Dockerfile)"
run make -n -C /run/src estoraje

# page_shows PATTERN: Chromium runs the ring page's script for a second.
page_shows() {
    command -v chromium || return 0
    timeout 30 chromium --headless --no-sandbox --disable-gpu --dump-dom \
        --virtual-time-budget=1000 'http://localhost:8000/?ring' | grep "$1"
}

# Leave out blanks, and the versions and checksums that differ from run to run.
normalize() { sed -E 's/[0-9a-f]{8,}/HEX/g; s/[[:space:]]+$//; /^$/d' "$1"; }

step "The examples of the README and the reference, with variables that etcd would obey"
export ETCD_NAME=other ETCD_DATA_DIR=/run/other ETCD_INITIAL_CLUSTER_STATE=existing
export ETCDCTL_ENDPOINTS=localhost:1
run make start
# shellcheck disable=SC2016 # The backticks are those of Markdown.
sed -n '/^```console/,/^```$/p' README.md .ops/REFERENCE.md | grep -v '^```' >/run/session
run sh -ec "exec >/run/printed; $(sed -n 's/^\$ \(.*\)/\1; echo/p' /run/session)"
run prints "$(grep -v '^\$ ' /run/session | normalize -)" normalize /run/printed
run sh -c "$(code 'make start NODES' README.md)"
run curl -fX DELETE localhost:8000/_nodes/delete/node4

step "The README's standalone node, and the example of the manual page"
sh -c "$(code 'dataPath' README.md | sed 's,&& ,&exec ,')" >/dev/null 2>&1 &
eventually curl -f localhost:8100/_ready
kill $! && wait $!
sed -n 's/\\-/-/g; s/\\(ti/~/; s/8000/8100/; /^curl /p' .ops/estoraje.1 >/run/example
sh -c "exec ./$(sed -n 's/\\-/-/g; s/\\(ti/~/; /^estoraje /p' .ops/estoraje.1) -port 8100" 2>/run/messages &
eventually grep ' ready$' /run/messages
run prints hello sh -e /run/example
kill $! && wait $!

step "make start points to the ring page, and leaves a user's key ring alone"
run curl -f -d mine localhost:8000/ring
run make start
page=$(grep -o 'http://localhost:8000/[^ ]*' /run/output)
run prints mine curl -s localhost:8000/ring
run sh -c "curl -fsS '$page' | cmp - .ops/ring.html"
run grep -F "<$page>" README.md

step "make start adds a removed node again only if asked, and then keeps it"
run make stop start
run prints 3 sh -c 'make status | grep -c Ready'
run make start NODES=4
run make stop
run all_have_stopped
run make start
run prints hello curl -s localhost:8003/greeting

step "The README's example of a log also works if the reader keeps the fourth node"
run sh -c "$(grep -o 'grep -a .*' /run/session) | grep -x hello"

step "make status shows a node that has been killed"
run curl -fX DELETE localhost:8000/_nodes/delete/node4
run make start
kill -9 "$(cat data/node3.pid)"
eventually sh -c 'make status | grep -E "^node3 +127.0.0.1:8002 +Unreachable +[0-9]+ +0$"'
run prints 2 sh -c 'make status | grep -c Ready'

step "The ring page$(command -v chromium >/dev/null || echo ' is skipped without chromium')"
eventually page_shows '>32 partitions lack a replica'
eventually page_shows '<td>Unreachable'
kill -9 "$(cat data/node2.pid)"
eventually sh -c 'make status | grep "no quorum"'
run make start
eventually page_shows '>All 32 partitions'
run sh -c 'head -c 2M /dev/zero | curl -f -T - localhost:8000/zeros'
eventually page_shows '<td>[1-9][0-9.]*&nbsp;MiB'

step "The ring page has a bar for a node that joins, and that the others cannot reach"
./estoraje -name late -port 8009 -host 127.0.0.2 -listen 127.0.0.1 -dataPath /run/late \
    -etcd http://127.0.0.1:9379 2>/dev/null &
eventually page_shows '<progress value="0" max="[1-9]'
eventually curl -fX DELETE localhost:8000/_nodes/delete/late
wait $!

step "make start refills a node whose directory has been deleted"
rm -r data/node3
eventually sh -c '! curl localhost:8002/_health'
run make start
run grep -x hello data/node3/01.data

# node4 stands for a removed node, whose logs could be the last copy of a key.
step "make start soon names the cure when two directories have been deleted"
run make stop
rm -r data/node2 data/node3
mkdir -p data/node4 && cp data/node1/view data/node4 && touch data/node4/kept
run prints 2 sh -c 'timeout 20 make start NODES=4 2>&1 | grep -c "^node[23] says.*accept-loss"'
run test -e data/node4/kept
touch data/node2/accept-loss data/node3/accept-loss
run make start
run prints hello curl -s localhost:8002/greeting

# puts_view_back NODES: The last node is new, and must join the same cluster.
puts_view_back() {
    run sh -c "make start NODES=$1 >/run/started && grep 'put back' /run/started"
    run prints hello curl -s "localhost:$((7999 + $1))/greeting"
    run make stop
}

step "make start puts the view back into an empty etcd, before it starts an empty node"
run make stop
mv data/etcd /run/old-etcd && rm -r data/node1
puts_view_back 4

step "make start replaces an older view in etcd"
rm -r data/etcd && mv /run/old-etcd data/etcd
puts_view_back 5

step "make start does not choose between two clusters"
mkdir data/node9 && sed '1s/cluster [^ ]*/cluster 1/' data/node1/view >data/node9/view
run sh -c 'make start 2>&1 | grep "different clusters"'
rm -r data/node9
run make start

step "make stop, after the checkout has been renamed"
mv '/run/a checkout' /run/renamed
cd /run/renamed || exit 1
run make stop
run all_have_stopped

step "make start shows why a node refuses its directory, and keeps a damaged view out of etcd"
rm -r data/etcd
sed -i '1s/cluster/damaged/' data/node?/view
run sh -c 'make start 2>&1 | grep "view is corrupt"'
run all_have_stopped
sed -i '1s/damaged/cluster/' data/node?/view

step "make start and make stop, after data/ has been deleted"
run make start PORT=8010
run prints hello curl -s localhost:8010/greeting
rm -r data
run make start PORT=8010
run prints "" curl -s localhost:8010/greeting
rm -r data
run make stop
run all_have_stopped

step "make stop leaves the cluster of another checkout alone, and says so"
run make start
mkdir /run/second && cp -r Makefile .ops /run/second
run sh -c '! make -C /run/second stop'
run curl -f localhost:8000/_ready
run make stop

step "make start returns, although Apple's make waits for the end of a pipe that it leaks"
run timeout 60 sh -c '.ops/cluster.sh start 3>&1 4>&1 | cat'
run make stop

# change_release TEXT: Change the program, as a learner would.
change_release() { sed -i "s/^#define RELEASE .*/#define RELEASE $1/" estoraje.c; }

# all_run RELEASE
all_run() { prints 3 sh -c "curl -s 'localhost:[8000-8002]' | grep -c '$1'"; }

# restarts_nothing COMMAND
restarts_nothing() {
    ids=$(cat data/*.pid)
    run sh -c "$1 >/run/started 2>&1 && ! grep Restarting /run/started"
    run prints "$ids" cat data/*.pid
}

# start_runs_a_change RELEASE
start_runs_a_change() {
    run make start
    run curl -f -d "$1" localhost:8000/kept
    change_release "\"$1\""
    run sh -c 'make start CFLAGS=-O0 >/run/started'
    run grep 'Restarting.*: node1 node2 node3$' /run/started
    run all_run "$1"
    run prints "$1" curl -s localhost:8002/kept
    restarts_nothing 'make start'

    change_release mistake
    restarts_nothing '! make start'
    run all_run "$1"

    # This builds the same program again.
    change_release "\"$1\""
    restarts_nothing 'make start CFLAGS=-O0'
    run make stop
}

step "make start restarts the nodes after a change, but only after one that compiles"
start_runs_a_change first-change

step "make start also restarts the nodes if the files data/*.build describe other processes"
mkdir /run/builds && cp data/*.build /run/builds
change_release '"earlier"'
run make start CFLAGS=-O0
cp /run/builds/* data
change_release '"first-change"'
run make start CFLAGS=-O0
run all_run first-change
run make stop

# From here on, the script takes its path for systems without /proc.
sed -i 's,-d /proc/self ,-d /missing ,' .ops/cluster.sh /run/second/.ops/cluster.sh
run grep 'has_proc.*/missing' .ops/cluster.sh

# disable PROGRAM: It fails from now on, until its file in /run/bin is deleted.
disable() { ln -s /bin/false "/run/bin/$1"; }

stale_id_does_no_harm() {
    ./estoraje -dataPath /run/unrelated 2>/dev/null &
    eventually curl -f localhost:8000/_health
    echo $! >data/node1.pid
    run make stop
    run curl -f localhost:8000/_health
    kill $! && wait $!
}

# A node stops listening at once, but gives its client five seconds.
stop_waits_for_the_nodes() {
    run make start
    curl -s -H 'Content-Length: 9' -d x localhost:8000/stalled &
    sleep 1
    run make stop
    run all_have_stopped
    wait $!
}

step "Without /proc, make stop spares the process of a stale ID, and waits for our own"
stale_id_does_no_harm
stop_waits_for_the_nodes

step "It does so without lsof too"
disable lsof
stale_id_does_no_harm
stop_waits_for_the_nodes
rm /run/bin/lsof

step "Without /proc, make start restarts the nodes after a change too"
start_runs_a_change second-change

step "Without /proc, make start starts afresh after data/ has been deleted"
run make start
run curl -f -d hello localhost:8000/greeting
rm -r data
run make start
run prints 404 curl -s -w '%{http_code}' localhost:8000/greeting

step "Without /proc, a copy of the checkout with its IDs leaves the cluster alone"
mkdir /run/second/data && cp data/*.pid /run/second/data
run sh -c '! make -C /run/second stop'
run curl -f localhost:8000/_ready

step "So does a copy at the top of the cluster's file system"
cp -r Makefile .ops /run
run sh -c '! make -C /run stop'
run curl -f localhost:8000/_ready

step "Without /proc, make stop says so if ps is forbidden"
disable ps
run sh -c 'make stop 2>&1 | grep "ps fails"'
rm /run/bin/ps
run make stop
run all_have_stopped

step "All steps have passed"
