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
export ETCD_NAME=other
run make -s bench ROUNDS=1 DURATION=1
run make -s bench ROUNDS=1 DURATION=1 CASES=keys KEYS=1000
run all_have_stopped

step "The benchmark fails if etcd responds to gRPC with errors, which have status 200"
cat >/run/h2load <<END
#!/bin/bash
exec '$(command -v h2load)' "\${@/%\$BROKEN_METHOD/Unknown}"
END
install /run/h2load /run/bin
export CASES=requests STORES=etcd ROUNDS=1 DURATION=1
run sh -c 'BROKEN_METHOD=Range make bench 2>&1 | grep "has sent only 0 bytes"'
run sh -c 'BROKEN_METHOD=Put make bench 2>&1 | grep "has stored only 0 of"'
run all_have_stopped

step "All steps have passed"
