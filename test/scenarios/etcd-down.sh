#!/bin/sh
# An external etcd is killed. Clients see no errors, because etcd is needed only
# to reconfigure the cluster. /_ready reports the outage while it lasts.
. test/lib/scenario.sh
. test/lib/workload.sh

# The outage must last long enough for every lease to be renewed several times.
OUTAGE_SECONDS=3

start_etcd
start_nodes_with_external_etcd 1 2 3
write_fixed_keys 1
start_workload 1 2 3

kill_process etcd
wait_for 10 "/_ready to report the outage" is_degraded 1
sleep $OUTAGE_SECONDS

start_etcd
wait_for 10 "/_ready to stop reporting the outage" not is_degraded 1

stop_workload 0
pass "$workload_summary"
