# shellcheck shell=sh
# .ci/run and .ci/release read this file first. As root, it installs packages, so
# it is meant for a disposable machine. gcc and cc must be GCC 16 or later.
set -eu
exec </dev/null
mkdir -p build

# Root can run every test, so a skipped one would be a gap that nobody sees.
[ "$(id -u)" != 0 ] || export NO_SKIP=1

# Debian starts the servers that it installs, unless this file forbids it.
POLICY=/usr/sbin/policy-rc.d

# install_packages PACKAGE...
# Other users than root go on, and the checks tell them what is missing.
install_packages() (
    [ "$(id -u)" = 0 ] || return 0
    if [ ! -e $POLICY ]; then
        trap 'rm -f $POLICY' EXIT
        trap 'exit 1' HUP INT TERM
        printf '#!/bin/sh\nexit 101\n' >$POLICY
        chmod +x $POLICY
    fi

    # An update fails if any one source is broken, which need not matter.
    apt-get -qq update || true
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 \
        install -y --no-install-recommends "$@" >/dev/null
)

# fetch_from_conda PACKAGE: Put it into build/PACKAGE.
fetch_from_conda() { [ -d "build/$1" ] || micromamba create -q -y -p "$PWD/build/$1" -c conda-forge "$1"; }

# beside COMMAND: Run it in the background. `collect` waits for it, and prints its output.
beside() {
    "$@" >build/beside.log 2>&1 &
    other=$!
}

# collect COMMAND: Run it meanwhile. Fail if either of the two fails, but only once both have ended.
collect() {
    status=0
    "$@" || status=$?
    wait "$other" || status=$?
    cat build/beside.log
    return $status
}

install_packages make libc6-dev curl git libcmocka-dev etcd-client jq rsync iproute2 nftables \
    xfsprogs e2fsprogs btrfs-progs media-types
