#!/bin/sh
# A node receives SIGTERM while one client uploads a large value through it and
# another downloads one, both slowly. The node leaves its replica sets at once,
# but exits only when both transfers are complete.
. test/lib/operations.sh

# At this rate, each transfer takes ten seconds.
SIZE=50000000
RATE=5M

slow_curl() {
    curl --show-error --fail --max-time 60 --limit-rate $RATE "$@"
}

has_begun() {
    [ -s "$dir/download" ]
}

start_cluster
head -c $SIZE /dev/urandom >"$dir/value"
expect_status 201 --max-time 60 -T "$dir/value" "$(url 1)/first"

slow_curl -T "$dir/value" "$(url 3)/second" &
upload=$!
slow_curl -o "$dir/download" "$(url 3)/first" &
download=$!
wait_for 10 "the download to begin" has_begun
send_signal TERM n3
wait_for 5 "n3 to leave its replica sets" stores_nothing 3 1

wait $upload || fail "the upload was cut off"
wait $download || fail "the download was cut off"
expect_exit n3 0
cmp "$dir/value" "$dir/download" || fail "the download differs from the value"
curl --max-time 60 "$(url 1)/second" | cmp - "$dir/value" ||
    fail "the uploaded value differs"
pass "both transfers were completed"
