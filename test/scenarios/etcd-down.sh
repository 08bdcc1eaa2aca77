#!/bin/sh
# An external etcd is killed. Clients see no errors, because etcd is needed only
# to reconfigure the cluster. /_ready reports the outage while it lasts.
. test/lib/scenario.sh
. test/lib/workload.sh

ETCD_MACHINE=9
ETCD_URL=http://$(host $ETCD_MACHINE):2379

# The outage must last long enough for every lease to be renewed several times.
OUTAGE_SECONDS=3

start_etcd() {
    spawn etcd etcd --data-dir "$dir/etcd" \
        --listen-client-urls "$ETCD_URL" --advertise-client-urls "$ETCD_URL" \
        --listen-peer-urls "http://$(host $ETCD_MACHINE):2380"
    wait_for 20 "etcd to start" is_etcd_healthy $ETCD_MACHINE
}

start_etcd
for node in 1 2 3; do
    start_node $node -etcd "$ETCD_URL"
    wait_until_ready $node
done
wait_until_rebalanced 1
write_fixed_keys 1
start_workload 1 2 3

kill_process etcd
wait_for 10 "/_ready to report the outage" is_degraded 1
sleep $OUTAGE_SECONDS

start_etcd
wait_for 10 "/_ready to stop reporting the outage" not is_degraded 1

stop_workload 0
pass "$workload_summary"
