#!/bin/sh
# Mount an empty ext4 file system that is on a slow block device.
#
# Usage: test/support/slowdisk.sh DIRECTORY MEGABYTES
#
#   DISK_LATENCY_MS  the time that each read or write takes; the default is 1
#   DISK_OPERATIONS  the reads and writes per second; the default is 16000
#   DISK_RATE        the MB/s of reads and writes together; the default is 60
#   DISK_IMAGES      the directory for the image; by default, DIRECTORY's parent
#
# `umount DIRECTORY` removes the disk with all that belongs to it: the loop
# device, the process of slowdisk.c, and the image, which is a sparse file that
# has no name any more.
#
# The script needs root, FUSE and loop devices. If it cannot create the disk, it
# prints the reason in one line and exits with status 1.
set -eu
PATH=$PATH:/usr/sbin:/sbin
project=$(dirname "$0")/../..

fail() {
    echo "cannot create a slow disk: $1" >&2
    exit 1
}

# must COMMAND...: If the command fails, the reason is its first line of output.
must() {
    output=$("$@" 2>&1) || fail "$(echo "$output" | head -n 1)"
}

# The loop device keeps the image and its FUSE mount alive without their names.
unlink_image() {
    umount --lazy "$image" 2>/dev/null || true
    rm -f "$image"
}

[ $# = 2 ] || fail 'the arguments are DIRECTORY MEGABYTES'
[ "$(id -u)" = 0 ] || fail 'only root may mount one'
[ -c /dev/fuse ] || fail 'there is no /dev/fuse'
[ -c /dev/loop-control ] || fail 'there is no /dev/loop-control'
must env MAKEFLAGS= make -s -C "$project" build/slowdisk
must mkdir -p "$1"

image=$(mktemp "${DISK_IMAGES:-$(dirname "$1")}/slowdisk.XXXXXX")
trap unlink_image EXIT
trap 'exit 1' HUP INT TERM
must truncate --size "$2MB" "$image"
must mkfs.ext4 -q -m 0 -b 4096 "$image"
must "$project/build/slowdisk" "$image" "${DISK_LATENCY_MS:-1}" \
    "${DISK_OPERATIONS:-16000}" "${DISK_RATE:-60}"

# Without noinit_itable, ext4 would write its inode tables in the background.
# nobarrier makes flushes free. The loop device would hand each to a kernel thread,
# which takes the servers' cores, and so handicaps the server that syncs more often.
must mount -t ext4 -o loop,noinit_itable,nobarrier "$image" "$1"

# Without direct I/O, the loop device would pass on one request at a time, and
# the kernel would answer reads from its cache of the image.
if ! losetup --direct-io=on "$(findmnt -n -o SOURCE --mountpoint "$1")" 2>/dev/null; then
    umount "$1"
    fail 'the loop device does not support direct I/O'
fi
