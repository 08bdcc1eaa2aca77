#!/bin/sh
# make test-bench: Check that the benchmark runs, and notices a server that fails.
NEEDS='wrk h2load:nghttp2-client nginx'
. test/support/sandbox.sh

step "The benchmark's script fails if a node freezes in the last second"
run make start
(sleep 1 && kill -STOP "$(cat data/node3.pid)") &
run sh -c '! wrk -t 2 -c 2 -d 2 -s bench/load.lua http://127.0.0.1:8000 -- \
    write 9 99 http://127.0.0.1:8000 http://127.0.0.1:8002 >/run/wrk'
run grep 'has not responded' /run/wrk
kill -CONT "$(cat data/node3.pid)"
run make stop

step "make bench, with a variable that etcd would obey"
export ETCD_NAME=other PAIRS=1 ROUNDS=1 LONG_RUN=2 CROWD=400
run sh -c 'make -s bench >/run/table && make -s bench CASES=sustained >>/run/table'
run make -s bench CASES=keys KEYS=1000
run all_have_stopped
run sh -c '! grep -lx nginx /proc/[0-9]*/comm'

# With one pair, a row's ratio must follow from its two figures, but for rounding.
step "A ratio is above 1 if estoraje has the higher rate, or the lower latency"
cat >/run/ratios.awk <<'AWK'
$4 + 0 > 0 && $5 + 0 > 0 {
    expected = $2 ~ / in ms/ ? $4 / $3 : $3 / $4
    if ($5 > 0.95 * expected && $5 < 1.05 * expected) right++
}
END { print right }
AWK
run prints 24 awk -F '|' -f /run/ratios.awk /run/table

# cell ROW COLUMN: Print a figure of /run/table.
cell() {
    awk -F ' *[|] *' -v row="$1 |" -v column="$2" '
        /^. Median/ { for (i = 3; i < NF; i++) if ($i == column) found = i }
        index($0, row) && found { print $found; exit }' /run/table
}

# is_between LOW HIGH ROW [COLUMN]
is_between() {
    figure=$(cell "$3" "${4-estoraje}")
    awk -v figure="$figure" "BEGIN { exit !(figure != \"\" && figure >= $1 && figure <= $2) }" ||
        fail "the row '$3' has '$figure', which is not between $1 and $2"
}

step "The rows of hot values have figures that are possible"
is_between 1 10000 '1 node: reads/s, 1 × 16 MiB, 200 clients'
is_between 16 1200 '1 node: reads/s, 1 × 16 MiB, 200 clients' 'Peak MiB'
is_between 16 1200 '5 nodes: reads/s, 1 × 16 MiB, 200 clients' 'Peak MiB without a copy'
is_between 0 0 '1 node: reads/s, 1 × 1 MiB, 8 clients' Errors
is_between 0 0 '5 nodes: reads/s, 1 × 1 KiB, 60 clients' 'Errors without a copy'
is_between 0 200 '5 nodes: 1 × 16 MiB, 200 clients at 2 MB/s' Errors
is_between 0.01 6000 '200 clients at 2 MB/s' 'Longest read of 1 KiB in ms'
is_between 0.01 6000 '200 clients at 2 MB/s' 'Longest read of 1 MiB in ms'

step "So have the rows of the crowd"
is_between 0.01 100 'rate without them, 1 busy'
is_between 0.001 1000 'median in ms, 400 clients that read every 1 s'
is_between 0.1 200 '% of a core, 400 clients that read every 1 s'
is_between 100 10000000 'reads/s, 200 busy clients'

# This wrk notes each server that it loads, and whether that has the value. With
# LOSE_KEY, it first deletes the value, so that estoraje responds with 404.
cat >/run/spy <<END
#!/bin/bash
url=\${*: -1}
node=node\$((\${url##*:} - 21000))
[ -z "\${LOSE_KEY-}" ] || curl -s -o /dev/null -X DELETE "\$url/bench-00000001"
echo "\$node \$(curl -s "\$url/_nodes/bench-00000001" | grep -cw "\$node")" >>/run/loaded
exec '$(command -v wrk)' "\$@"
END
install /run/spy /run/bin/wrk

step "READS chooses a load, whose columns are for a node without a copy and one with"
run sh -c 'make -s bench CASES=remote READS=101/300K >/run/table'
run grep -F '| without a copy | with a copy |' /run/table
run prints '0 1 0 1' sh -c "cut -d ' ' -f 2 /run/loaded | xargs"
is_between 0 0 '5 nodes: 1 × 300 KiB, 101 clients at 2 MB/s' Errors
is_between 0 0 '101 clients at 2 MB/s' 'Errors of other keys'
is_between 0.01 100 '5 nodes: 304 on 300 KiB without a copy in ms' 'this request'
run sh -c 'make bench CASES=hot READS=8x1M 2>&1 | grep "must be CLIENTS/SIZE"'

step "Failed reads are counted, and a wrong value ends the benchmark"
run sh -c '! LOSE_KEY=1 make -s bench CASES=hot READS=3/100 >/run/log 2>&1'
run grep 'reads/s, 1 × 100 bytes, 3 clients: estoraje: 0$' /run/log
run grep 'reads/s, 1 × 100 bytes, 3 clients: Errors: [1-9]' /run/log
run grep 'node 1 has sent wrong values' /run/log
rm /run/bin/wrk

step "Without root, the cases on slow volumes say why they cannot run"
for name in volumes overload; do
    run prints 'cannot create a slow disk: only root may mount one' \
        unshare --map-user=1 --map-group=1 sh -c "make -s bench CASES=$name 2>&1"
done

step "The benchmark names a full disk"
mkdir /run/small && mount -t tmpfs -o size=200m none /run/small
run sh -c 'make bench CASES=hot READS=8/16M/8 DIR=/run/small 2>&1 | grep "disk of /run/small is full"'

step "The benchmark fails if etcd responds to gRPC with errors, which have status 200"
cat >/run/h2load <<END
#!/bin/bash
exec '$(command -v h2load)' "\${@/%\$BROKEN_METHOD/Unknown}"
END
install /run/h2load /run/bin
export CASES=requests
run sh -c 'BROKEN_METHOD=Range make bench 2>&1 | grep "has sent only 0 bytes"'
run sh -c 'BROKEN_METHOD=Put make bench 2>&1 | grep "has stored only 0 of"'
run all_have_stopped

step "All steps have passed"
