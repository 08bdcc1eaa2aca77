# shellcheck shell=sh disable=SC2034 # The suites use our variables.
# Each suite in test/ops begins by reading this file, at the top of the checkout.
# It first sets NEEDS to the tools that it needs besides the usual ones.
#
# The commands in our documents use fixed ports, addresses and paths. So the suite
# starts again in namespaces of its own, and in a copy of the checkout. That needs
# no privileges, and all of its processes and files vanish when it exits.
set -u

if [ $$ != 1 ]; then
    # shellcheck disable=SC2086 # NEEDS is a list.
    .ops/need.sh --fetch curl etcd:etcd-server etcdctl:etcd-client jq ip:iproute2 \
        ${NEEDS-} || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link set lo up 2>&1); then
        echo "This user cannot create namespaces ($error). Run the check as root."
        exit 1
    fi
    exec $isolate env -i PATH="/run/bin:$PATH" LD_LIBRARY_PATH="${LD_LIBRARY_PATH-}" \
        CC="${CC:-cc}" STRIDE="${STRIDE-}" HOME=/run TMPDIR=/run "$0"
fi
trap 'exit 1' INT TERM

built=$PWD/build

# The machines hide /var and /usr/local/bin, so we copy etcd too.
mount -t tmpfs none /run && ip link set lo up && mkdir /run/bin '/run/a checkout' &&
    cp "$(command -v etcd)" "$(command -v etcdctl)" /run/bin &&
    cp -r --preserve=timestamps Makefile README.md ./*.[ch] estoraje test bench .ops .ci \
        '/run/a checkout' && cd '/run/a checkout' || exit 1
checkout=$PWD

# After `export $disturbed`, the commands obey the variables of support/command-faults.c.
cp "$built/command-faults.so" /run/bin || exit 1
disturbed=LD_PRELOAD=/run/bin/command-faults.so

# Without this file, curl would read the one in the real home directory.
touch /run/.curlrc

# ---- Helpers.

step() { echo "$(date +%T) $(basename "$0" .sh): $*"; }

fail() {
    tail -n 12 /run/?/var/*.log /run/output 2>/dev/null
    echo "FAILED: $*"
    exit 1
}

# Run a command that must succeed, either at once or after some attempts.
run() { "$@" >/run/output 2>&1 || fail "$*"; }
eventually() {
    deadline=$(($(date +%s) + 60))
    until "$@" >/run/output 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out: $*"
        sleep 0.1
    done
}

# prints TEXT COMMAND...
prints() {
    output=$(shift && "$@")
    [ "$output" = "$1" ] || ! echo "expected '$1', but got '$output'"
}

# code TEXT [DOCUMENT]: Print the shortest block or span of code that contains TEXT,
# by default in the guide. If there is none, print a command that fails.
code() {
    awk -F '`' -v text="$1" '
        function offer(code) {
            if (index(code, text) && (!found || length(code) < length(found))) found = code
        }
        /^ *```/ { offer(block); block = ""; is_block = !is_block; next }
        is_block { block = block $0 "\n"; next }
        { for (i = 2; i < NF; i += 2) offer($i) }
        END { print found ? found : "echo The guide lacks this command; false" }
    ' "${2-.ops/README.md}"
}
recipe() { code "$1" "$checkout/.ops/RECIPES.md"; }

# paste_into_zsh COMMANDS: That is the shell of a Mac. It reserves more names than
# sh does, and a # begins no comment while it is interactive.
paste_into_zsh() { printf '%s\n' "$1" | PS1='' PS2='' zsh -fis +Z +o promptsp; }

# paste_into SHELL COMMANDS: An interactive shell goes on after an error.
paste_into() {
    case $1 in
    zsh) paste_into_zsh "$2" ;;
    *) printf '%s\n' "$2" | setsid -w "$1" -i ;;
    esac
}

# Succeed if no node and no etcd is running, whatever `make stop` says.
all_have_stopped() { ! grep -lE '^(estoraje|etcd)$' /proc/[0-9]*/comm; }
