#!/bin/sh
# make test-bench: Check that the benchmark runs, and notices a server that fails.
NEEDS='wrk h2load:nghttp2-client'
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
export ETCD_NAME=other PAIRS=1 ROUNDS=1 LONG_RUN=2
run sh -c 'make -s bench >/run/table && make -s bench CASES=sustained >>/run/table'
run make -s bench CASES=keys KEYS=1000
run all_have_stopped

# With one pair, a row's ratio must follow from its two figures, but for rounding.
step "A ratio is above 1 if estoraje has the higher rate, or the lower latency"
cat >/run/ratios.awk <<'AWK'
$5 + 0 > 0 {
    expected = $2 ~ / in ms/ ? $4 / $3 : $3 / $4
    if ($5 > 0.95 * expected && $5 < 1.05 * expected) right++
}
END { print right }
AWK
run prints 14 awk -F '|' -f /run/ratios.awk /run/table

step "Without root, the case volumes says why it cannot run"
run prints 'cannot create a slow disk: only root may mount one' \
    unshare --map-user=1 --map-group=1 sh -c 'make -s bench CASES=volumes 2>&1'

step "The benchmark names a full disk"
mkdir /run/small && mount -t tmpfs -o size=200m none /run/small
run sh -c 'make bench CASES=large DIR=/run/small 2>&1 | grep "disk of /run/small is full"'

step "The benchmark fails if etcd responds to gRPC with errors, which have status 200"
cat >/run/h2load <<END
#!/bin/bash
exec '$(command -v h2load)' "\${@/%\$BROKEN_METHOD/Unknown}"
END
install /run/h2load /run/bin
export CASES=large
run sh -c 'BROKEN_METHOD=Range make bench 2>&1 | grep "has sent only 0 bytes"'
run sh -c 'BROKEN_METHOD=Put make bench 2>&1 | grep "has stored only 0 of"'
run all_have_stopped

step "All steps have passed"
