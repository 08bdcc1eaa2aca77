#!/bin/sh
# make sim-compare: Show that a change to the server has changed no behaviour.
#
# Usage: compare.sh SIM SERVER.so COMMIT
#
# That server and the one of the commit get the same RUNS seeds, by default 1,000. In each run, both must
# send, write and log the same bytes at the same times. This says nothing about code that no run reaches.
set -eu
sim=$1 server=$2 commit=$3
directory=build/sim-base

rm -rf $directory
mkdir -p $directory
git archive -o $directory/sources.tar "$commit" estoraje.c ring.c ring.h .ops/ring.html test/sim test/support
(cd $directory && tar -xf sources.tar && test/sim/build.sh estoraje.c . -O2)

# list_digests SERVER.so: A run that fails has a digest too.
list_digests() { DIGESTS=1 FAILURES=2147483647 "$sim" "$1" | grep '^DIGEST '; }

list_digests $directory/server.so >$directory/before &
list_digests "$server" >$directory/after
wait $!

seed=$(diff $directory/before $directory/after | awk '$2 == "DIGEST" { print $3; exit }')
if [ -z "$seed" ]; then
    echo "$(wc -l <$directory/after) runs are the same as with the server of $commit."
    exit
fi

echo "The run of SEED=$seed differs from that with the server of $commit:"
SEED=$seed "$sim" $directory/server.so >$directory/before || :
SEED=$seed "$sim" "$server" >$directory/after || :
diff -U 3 $directory/before $directory/after | head -n 30 | grep . ||
    echo 'Both runs have the same events, so the difference is in the bytes of a message or a file.'
exit 1
