#!/bin/sh
# Make sure that the commands and C headers that a make target needs exist.
#
# Usage: need.sh REQUIREMENT:PACKAGE...
#
# A REQUIREMENT is a command, or a header if it ends in ".h". PACKAGE is the
# Debian package that provides it. Missing packages are installed if apt-get is
# available and the user is root or can use sudo without a password. Otherwise
# the script prints what is missing and exits with status 1.
set -u
PATH=$PATH:/usr/sbin:/sbin

# is_available REQUIREMENT
is_available() {
    case $1 in
    *.h) echo "#include <$1>" | ${CC:-cc} -E -xc - >/dev/null 2>&1 ;;
    *) command -v "$1" >/dev/null ;;
    esac
}

# find_missing REQUIREMENT:PACKAGE...
# Set $missing and $packages to lists in which each word follows a space.
find_missing() {
    missing=
    packages=
    for pair in "$@"; do
        if ! is_available "${pair%%:*}"; then
            missing="$missing ${pair%%:*}"
            packages="$packages ${pair#*:}"
        fi
    done
}

exit_with_instructions() {
    echo "These are required but not installed:$missing" >&2
    if [ "$(uname)" = Darwin ]; then
        echo "Run xcode-select --install for a compiler, and install the" \
            "rest with Homebrew, as in: brew install etcd" >&2
    else
        echo "On Debian or Ubuntu, run as root: apt-get install$packages" >&2
    fi
    exit 1
}

# as_root COMMAND...
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    else
        sudo -n "$@"
    fi
}

can_install() {
    command -v apt-get >/dev/null && as_root true 2>/dev/null
}

apt_get() {
    as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq \
        -o DPkg::Lock::Timeout=120 "$@" </dev/null >/dev/null
}

# The first attempt fails if the package lists are missing or out of date.
install_packages() {
    if ! apt_get install -y --no-install-recommends "$@" 2>/dev/null; then
        apt_get update
        apt_get install -y --no-install-recommends "$@"
    fi
}

# Installing a server also starts it, now and at every boot. We only need its
# executable.
disable_service() {
    as_root systemctl -q disable --now "$1" || as_root service "$1" stop
}

find_missing "$@"
[ -n "$missing" ] || exit 0
can_install || exit_with_instructions

echo "Installing packages:$packages"
# shellcheck disable=SC2086 # Each package is a separate argument.
install_packages $packages || exit_with_instructions
for package in $packages; do
    case $package in
    etcd-server | haproxy | nginx | prometheus) disable_service "${package%-server}" ;;
    esac >/dev/null 2>&1
done

find_missing "$@"
[ -z "$missing" ] || exit_with_instructions
