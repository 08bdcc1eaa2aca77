# shellcheck shell=sh
# Make a sandbox, and start a cluster on the machines a, b and c, as the guide says.
#
# The machines a to e each have an address, and their own /etc, /var, /usr/local/bin,
# /usr/local/share and home directory, all below /run/NAME. The scripts in stand-ins/ take
# the place of systemd and apt. The first argument of most functions is a list of names.
. test/support/sandbox.sh
cp test/support/stand-ins/* /run/bin

host() { echo "10.0.0.$(echo "$1" | tr abcde 12347)"; }

# on MACHINES COMMANDS: Run shell commands on one machine after the other.
on() { for machine in $1; do run enter "$machine" "$2"; done; }

# set_up MACHINES: Install the programs, and start a node as the guide says. ops/package.sh tries the archive.
set_up() {
    on "$1" 'make install'
    for name in $1; do
        on "$name" "$(code 'systemctl enable' |
            sed "s/-name a -host 10.0.0.1/-name $name -host $(host "$name")/")"
    done
}

# is_healthy MACHINES: The guide's check shows exactly these nodes, all well.
is_healthy() {
    sh -c "$(code 'for node in')" 2>&1 |
        sed 's/:8000 .*"moving":false,"etcd":true} ok$//' >/run/check
    prints "$(for name in $1; do host "$name"; done)" sort /run/check
}

# write_keys MACHINE VALUE; has_keys MACHINE VALUE
write_keys() { run curl -fsS --fail-early -d "$2" "$(host "$1"):8000/key[1-200]"; }
has_keys() { prints 200 sh -c "curl -s -w '\n' '$(host "$1"):8000/key[1-200]' | grep -cx $2"; }

for name in a b c d e; do
    mkdir -p /run/$name/etc/default /run/$name/etc/systemd/system /run/$name/var \
        /run/$name/usr/local/bin /run/$name/usr/local/share
    cp -r /etc/alternatives /etc/hosts /run/$name/etc 2>/dev/null
    ip address add "$(host $name)" dev lo
done

step "Starting three machines"
on a "$(code 'systemctl restart etcd')"
eventually sh -c "$(code 'endpoint health')"
set_up 'a b c'
eventually is_healthy 'a b c'
write_keys a old
