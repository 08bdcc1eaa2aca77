#!/bin/sh
# Make sure that the commands and C headers that a make target needs exist.
#
# Usage: need.sh [--fetch] REQUIREMENT[:PACKAGE]...
#
# A REQUIREMENT is a command, or a header if it ends in ".h". PACKAGE is its
# Debian package, if that has another name. If anything is missing, the script
# says how to install it, and exits with status 1.
#
# With --fetch, it first tries to get the missing ones from apt. It only unpacks
# them into build/tools, where the Makefile finds them. That needs no privileges,
# and starts no service. The exception is curl, which users type themselves. We
# install that in the system, and only if we are root.
#
# shellcheck disable=SC2086 # Lists of packages are split into words.
set -u
cd "$(dirname "$0")/.." || exit 1
TOOLS=build/tools
WORK=build/fetch

is_available() {
    case $1 in
    *.h) echo "#include <$1>" | ${CC:-cc} -I$TOOLS/include -E -xc - ;;
    *) command -v "$1" ;;
    esac >/dev/null 2>&1
}

# list_missing REQUIREMENT[:PACKAGE]...: Print the missing packages in one line.
list_missing() {
    for pair in "$@"; do
        is_available "${pair%%:*}" || echo "${pair#*:}"
    done | sort -u | xargs
}

# print_instructions PACKAGES
print_instructions() {
    echo "These are required but missing: $1"
    renamed=$(echo "$1" | sed 's/etcd-[a-z]*/etcd/g
        s/cmocka-dev/cmocka-devel libasan libubsan/; s/iproute2/iproute/')
    if [ "$(uname)" != Darwin ]; then
        echo "On Debian or Ubuntu, run as root: apt-get install $1"
        echo "On Fedora, run as root: dnf install $renamed"
    else
        echo "With Homebrew, run: brew install $renamed"
    fi
}

# install_in_system PACKAGE...
# An update fails if any one source is broken, so only the installation counts.
install_in_system() {
    [ "$(id -u)" = 0 ] || return 1
    echo "Installing with apt-get: $*"
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 \
        install -y --no-install-recommends "$@" </dev/null >/dev/null
}

# Run apt-get with package lists and a cache of our own.
private_apt_get() {
    apt-get -qq -c $WORK/apt.conf -o "Dir::State::Lists=$PWD/$WORK/lists" \
        -o "Dir::Cache=$PWD/$WORK" -o "APT::Sandbox::User=$(id -un)" \
        -o Debug::NoLocking=true -o Acquire::Languages=none "$@" </dev/null
}

# publish DIRECTORY TEST...: Move the unpacked files that pass find's tests.
# Without backups, mv refuses two files of one name, as HAProxy has them.
publish() {
    directory=$TOOLS/$1
    shift
    mkdir -p "$directory" &&
        find $WORK/root "$@" -exec mv --backup=numbered -t "$directory" {} +
}

# fetch PACKAGE...
# Download packages, with those of their dependencies that the system lacks.
fetch() {
    echo "Fetching into $TOOLS: $*"
    rm -rf $WORK
    mkdir -p $WORK/lists/partial $WORK/archives/partial || return 1

    # The hooks of an update write to /var, and on Ubuntu they start services.
    echo '#clear APT::Update;' >$WORK/apt.conf
    private_apt_get update
    private_apt_get install -y --download-only --no-install-recommends "$@" ||
        return 1
    for package in "$WORK"/archives/*.deb; do
        dpkg-deb -x "$package" $WORK/root || return 1
    done

    # Each file appears by a rename, and the libraries come first. So wherever
    # we are interrupted, a header or a command that can be found is complete.
    sync --file-system $WORK &&
        publish lib ! -type d -name 'lib*.so*' &&
        publish include -type f -name '*.h' &&
        publish bin -type f -regex '.*/s?bin/[^/]*' &&
        rm -r $WORK
}

# Another make may be fetching, so we look for what is missing once it is done.
provide() {
    mkdir -p build && exec 9>$WORK.lock && flock 9 || return 1
    if list_missing "$@" | grep -qw curl; then install_in_system curl || return 1; fi
    tools=$(list_missing "$@")
    [ -z "$tools" ] || fetch $tools
}

if [ "$1" = --fetch ]; then
    shift
    [ -n "$(list_missing "$@")" ] && is_available apt-get && provide "$@"
fi
missing=$(list_missing "$@")
[ -n "$missing" ] || exit 0
print_instructions "$missing" >&2
exit 1
