#!/bin/sh
# A firewall on one machine resets all connections between the peer ports. To
# the other nodes, that looks like a process that has exited. The node is still
# running, though, so they must not go on without it until its leases have
# expired. It never returns a value that they have replaced.

# A firewall needs machines that have their own networks.
if [ "${NETWORK:-loopback}" = loopback ]; then
    NETWORK=ipv4
fi
. test/lib/operations.sh

ROUNDS=3

# reject_links MACHINE
reject_links() {
    on_machine "$1" nft -f - <<'END' &
table inet firewall {
    chain input {
        type filter hook input priority 0
        tcp flags & rst == rst accept
        tcp dport 9000 reject with tcp reset
        tcp sport 9000 reject with tcp reset
    }
    chain output {
        type filter hook output priority 0
        tcp flags & rst == rst accept
        tcp dport 9000 reject with tcp reset
        tcp sport 9000 reject with tcp reset
    }
}
END
    wait $! || skip "nft cannot create a firewall"
}

# store VALUE
store() {
    curl --fail -d "$1" "$(url 1)/key"
}

start_cluster
for round in $(seq $ROUNDS); do
    wait_until_settled
    wait_for 10 "a write to succeed" store old
    reject_links 3
    wait_for 10 "a write to succeed" store new
    value=$(curl "$(url 3)/key")
    [ "$value" != old ] || fail "n3 returned the old value in round $round"
    (on_machine 3 nft delete table inet firewall)
done
pass "no stale read in $ROUNDS rounds"
