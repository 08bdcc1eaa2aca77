#!/bin/sh
# The nodes are restarted one at a time behind haproxy, which is not told about
# the restarts. No request fails: a stopping node closes its port, so haproxy
# tries another one, and a starting node holds requests until it can serve them.
. test/lib/scenario.sh
. test/lib/workload.sh

BALANCER_MACHINE=9

PATH=$PATH:/usr/sbin
command -v haproxy >/dev/null || skip "haproxy is not installed"

# haproxy retries only when it cannot connect, which is safe for any request.
start_balancer() {
    cat >"$dir/haproxy.cfg" <<END
listen estoraje
    bind $(url $BALANCER_MACHINE)
    mode http
    timeout connect 1s
    timeout client 60s
    timeout server 60s
    balance roundrobin
    option httpchk GET /_ready
    option redispatch 1
    server n1 $(url 1) check
    server n2 $(url 2) check
    server n3 $(url 3) check
END
    spawn haproxy on_machine $BALANCER_MACHINE haproxy -db -f "$dir/haproxy.cfg"
    wait_for 10 "haproxy to start" curl --fail "$(url $BALANCER_MACHINE)/_ready"
}

# restart_gracefully NODE
restart_gracefully() {
    send_signal TERM "n$1"
    expect_exit "n$1" 0
    start_cluster_node "$1"
    wait_until_ready "$1"
    wait_until_rebalanced "$1"
    wait_for_workload_progress
}

start_cluster
start_balancer
start_workload $BALANCER_MACHINE
for node in 1 2 3; do
    restart_gracefully $node
done
stop_workload 0
pass "$workload_summary"
