# shellcheck shell=sh
# The machines on which a scenario runs its processes. scenario.sh sources this
# file. The machines are numbered from 1 to 9, and the variable NETWORK selects
# how they are addressed:
#
#     loopback    127.X.0.1 and so on. This is the default.
#     ipv4        10.0.0.1 and so on.
#     hostnames   machine1 and so on, which resolve to those IPv4 addresses.
#     ipv6        fd00::1 and so on. The machines cannot use IPv4 between them.
#
# In every mode but the first, each machine is a network namespace. A bridge
# connects the machines. The script itself moves to new namespaces too, so it
# needs no privileges and changes nothing outside them.

NETWORK=${NETWORK:-loopback}

# The subnet depends on the process ID, so that scripts can run concurrently.
LOOPBACK_SUBNET=127.$(($$ % 250 + 1)).0

# The number in the address from which the script sends its requests.
CLIENT_MACHINE=100

# host MACHINE
# Print the machine's address as it appears in a URL.
host() {
    case $NETWORK in
    loopback) echo "$LOOPBACK_SUBNET.$1" ;;
    ipv4) echo "10.0.0.$1" ;;
    hostnames) echo "machine$1" ;;
    ipv6) echo "[fd00::$1]" ;;
    esac
}

# bare_host MACHINE
# Print the machine's address without the brackets of an IPv6 address.
bare_host() {
    host "$1" | tr -d '[]'
}

# on_machine MACHINE COMMAND...
# Replace the current shell with the command. Use this with spawn or in a
# subshell.
on_machine() {
    namespace=/run/netns/machine$1
    shift
    if [ "$NETWORK" = loopback ]; then
        exec "$@"
    fi
    exec nsenter --net="$namespace" "$@"
}

# interface_commands INTERFACE MACHINE
# Print the commands for `ip -batch` that configure a machine's network.
interface_commands() {
    if [ "$NETWORK" = ipv6 ]; then
        echo "address add fd00::$2/64 dev $1 nodad"
    else
        echo "address add 10.0.0.$2/24 dev $1"
    fi
    echo "link set dev $1 up"
    echo "link set dev lo up"
}

# create_machine MACHINE
create_machine() {
    echo "10.0.0.$1 machine$1" >>/run/hosts
    ip netns add "machine$1" &&
        ip link add "cable$1" type veth peer name eth0 netns "machine$1" &&
        ip link set dev "cable$1" master switch up &&
        interface_commands eth0 "$1" | on_machine "$1" ip -batch -
}

create_machines() {
    mount -t tmpfs none /run &&
        cp /etc/hosts /run/hosts &&
        mount --bind /run/hosts /etc/hosts &&
        ip link add switch type bridge &&
        interface_commands switch $CLIENT_MACHINE | ip -batch - || return
    for machine in 1 2 3 4 5 6 7 8 9; do
        create_machine $machine || return
    done
}

# Unless the machines are loopback addresses, run the script again in new
# namespaces and create the machines there.
set_up_network() {
    if [ -z "$(host 1)" ]; then
        echo "NETWORK must be loopback, ipv4, hostnames or ipv6." >&2
        exit 2
    fi
    if [ "$NETWORK" = loopback ]; then
        return
    fi
    PATH=$PATH:/usr/sbin:/sbin
    if [ -z "${HAS_OWN_NAMESPACES-}" ]; then
        error=$(unshare -rnm true 2>&1) ||
            skip "this user cannot create namespaces ($error)"
        exec env HAS_OWN_NAMESPACES=1 unshare -rnm "$0"
    fi
    error=$(create_machines 2>&1) || skip "cannot create the network ($error)"
}
