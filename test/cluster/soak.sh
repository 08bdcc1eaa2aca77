#!/bin/sh
# The long run: a cluster with gigabytes of data serves checked clients, while
# nodes fail, return, join and leave. soak.c has the checks.
#
# Usage: make soak [SETTING=VALUE...]
#
#   SOAK_MINUTES   the least time that it runs once the data is written; 60
#   SOAK_MB        the live data, in megabytes; 5000
#   SOAK_ROUNDS    how often each kind of event happens; 3. A round needs 20
#                  minutes to be sure of showing that tombstones go
#   ESTORAJE       the executable to test
#
# Each of the four nodes gets a disk from slowdisk.sh, which has further
# settings. Together, the disks take up to ten times SOAK_MB. What the nodes
# have logged is kept in build/soak-logs.
set -eu
cd "$(dirname "$0")/../.."
export SOAK_MINUTES="${SOAK_MINUTES:-60}" SOAK_MB="${SOAK_MB:-5000}"
export SOAK_ROUNDS="${SOAK_ROUNDS:-3}"

clean_up() {
    for disk in "$dir"/disk-?; do
        ! mountpoint -q "$disk" || umount --lazy "$disk"
    done
    rm -rf "$dir"
}

dir=$(mktemp -d "$PWD/build/soak.XXXXXX")
trap clean_up EXIT
trap 'exit 1' HUP INT PIPE TERM

# A log is compacted when half of it is garbage, and a node keeps a reserve.
for name in a b c d; do
    if ! test/support/slowdisk.sh "$dir/disk-$name" $((SOAK_MB * 22 / 10 + 1200)); then
        echo 'The nodes use an ordinary directory instead.'
        break
    fi
done
mkdir -p "$dir/disk-a" "$dir/disk-b" "$dir/disk-c" "$dir/disk-d"

rm -rf build/soak-logs
mkdir build/soak-logs
DISKS=$dir TMPDIR=$PWD/build/soak-logs KEEP=1 build/test/cluster_soak
