#!/bin/sh
# Run the commands of README.md and .ops/README.md as written (make test-readme).
#
# The commands use fixed ports, addresses and paths, so the script moves into
# namespaces of its own. It needs no privileges, and all of its processes and
# files vanish when it exits. The machines a to d each have an address, and their
# own /etc, /var, /usr/local/bin and home directory.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
set -u
cd "$(dirname "$0")/.." || exit 1

if [ $$ != 1 ]; then
    .ops/need.sh --fetch curl etcd:etcd-server etcdctl:etcd-client jq wrk \
        caddy ip:iproute2 promtool:prometheus || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link set lo up 2>&1); then
        echo "This user cannot create namespaces ($error). Run the check as root."
        exit 1
    fi
    exec $isolate env -i PATH="/run/bin:$PATH" LD_LIBRARY_PATH="${LD_LIBRARY_PATH-}" \
        HOME=/run TMPDIR=/run test/readme.sh
fi
trap 'exit 1' INT TERM

# The machines hide /var and /usr/local/bin, so we copy etcd and Caddy too.
mount -t tmpfs none /run && ip link set lo up && mkdir /run/bin '/run/a checkout' &&
    cp "$(command -v etcd)" "$(command -v etcdctl)" "$(command -v caddy)" /run/bin &&
    cp -r --preserve=timestamps Makefile README.md ./*.[ch] estoraje test bench .ops \
        '/run/a checkout' && cd '/run/a checkout' || exit 1

# ---- Helpers.

step() { echo "$(date +%T) $*"; }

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

# code TEXT: Print the shortest block or span of code in the guide that contains
# TEXT. If there is none, print a command that fails.
code() {
    awk -F '`' -v text="$1" '
        function offer(code) {
            if (index(code, text) && (!found || length(code) < length(found))) found = code
        }
        /^ *```/ { offer(block); block = ""; is_block = !is_block; next }
        is_block { block = block $0 "\n"; next }
        { for (i = 2; i < NF; i += 2) offer($i) }
        END { print found ? found : "echo The guide lacks this command; false" }
    ' .ops/README.md
}

step "Links"
find . -name '*.md' -exec grep -HoP '(\]\(|src=")\K[^:)"#]+(?=[)"#])' {} + >/run/links
while IFS=: read -r text path; do run test -e "${text%/*}/$path"; done </run/links

step "The alerts"
code scrape_configs >.ops/prometheus.yml
run sh -c "cd .ops && $(code promtool)"

# ---- The local cluster.

# Succeed if no node and no etcd is running, whatever `make stop` says.
all_have_stopped() { ! grep -lE '^(estoraje|etcd)$' /proc/[0-9]*/comm; }

# page_shows PATTERN: Chromium runs the ring page's script for a second.
page_shows() {
    command -v chromium || return 0
    timeout 30 chromium --headless --no-sandbox --disable-gpu --dump-dom \
        --virtual-time-budget=1000 http://localhost:8000/ring | grep "$1"
}

# Leave out blanks, and the versions and checksums that differ from run to run.
normalize() { sed -E 's/[0-9a-f]{8,}/HEX/g; s/[[:space:]]+$//; /^$/d' "$1"; }

step "The README's examples, with variables that etcd would obey"
export ETCD_NAME=other ETCD_DATA_DIR=/run/other ETCD_INITIAL_CLUSTER_STATE=existing
export ETCDCTL_ENDPOINTS=localhost:1
run make start
sed -n '/^```console/,/^```$/p; s/^make start NODES=.*/$ & >\&2/p' README.md |
    grep -v '^```' >/run/session
run sh -ec "exec >/run/printed; $(sed -n 's/^\$ \(.*\)/\1; echo/p' /run/session)"
run prints "$(grep -v '^\$ ' /run/session | normalize -)" normalize /run/printed
run cmp copy.png .ops/ring.png

step "make start adds a removed node again only if asked, and then keeps it"
run make stop start
run prints 3 sh -c 'make status | grep -c name'
run make start NODES=4
run make stop
run all_have_stopped
run make start
run prints hello curl -s localhost:8003/greeting
run curl -fX DELETE localhost:8000/_nodes/delete/node4
run make start
kill -9 "$(cat data/node3.pid)"
eventually sh -c 'make status | grep "node3.*false"'

step "The ring page$(command -v chromium >/dev/null || echo ' is skipped without chromium')"
eventually page_shows '>32 partitions lack a replica'
run make start
eventually page_shows '>All 32 partitions'

step "make start refills a node whose directory has been deleted"
rm -r data/node3
eventually sh -c '! curl localhost:8002/_health'
run make start
run grep -x hello data/node3/01.log

step "make stop, after the checkout has been renamed"
mv '/run/a checkout' /run/renamed
cd /run/renamed || exit 1
run make stop
run all_have_stopped

step "make start and make stop, after data/ has been deleted"
run make start PORT=8010
run prints hello curl -s localhost:8010/greeting
rm -r data
run make start PORT=8010
run prints "" curl -s localhost:8010/greeting
rm -r data
run make stop
run all_have_stopped

step "make stop leaves the cluster of another checkout alone, and says so"
run make start
mkdir /run/second && cp -r Makefile .ops /run/second
run sh -c '! make -C /run/second stop'
run curl -f localhost:8000/_ready
run make stop

step "make bench"
run make -s bench ROUNDS=1 DURATION=1
run all_have_stopped
unset ETCD_NAME ETCD_DATA_DIR ETCD_INITIAL_CLUSTER_STATE ETCDCTL_ENDPOINTS

# ---- Machines. The first argument of most functions is a list of their names.

# systemd does not run here, so this script stands in for it. It runs a unit's
# command with the unit's environment, and obeys its rule for restarting.
cat >/run/bin/systemctl <<'END'
#!/bin/sh
[ $1 != daemon-reload ] || exit 0
for unit; do state=/var/$unit; done
setting() { sed -n "s/^$1=//p" /etc/systemd/system/$unit.service 2>/dev/null; }
supervise() {
    while IFS= read -r line; do export "$line"; done </etc/default/$unit
    command=$(setting ExecStart)
    mkdir -p /var/lib/private/$unit && cd /var || exit
    until sh -c "echo \$\$ >$state.pid; exec ${command:-$unit}"; do
        [ "$(setting Restart)" = on-failure ] || break
        sleep 1
        [ ! -e $state.stop ] || break
    done
    rm $state.pid
}
case $1 in stop | restart)
    touch $state.stop
    [ ! -e $state.pid ] || kill $(cat $state.pid)
    while [ -e $state.pid ]; do sleep 0.1; done
    rm $state.stop
esac
[ $1 = stop ] || [ -e $state.pid ] || supervise </dev/null >>$state.log 2>&1 &
END
ln -s /bin/true /run/bin/apt-get
chmod +x /run/bin/systemctl

host() { echo "10.0.0.$(echo "$1" | tr abcd 1234)"; }

# on MACHINES COMMANDS: Run shell commands on one machine after the other.
on() {
    for machine in $1; do
        run env HOME="/run/$machine" unshare -m sh -ec 'for place in etc var usr/local/bin
            do mount --rbind "$HOME/$place" "/$place"; done; eval "$0"' "$2"
    done
}

# set_up MACHINES: Install the program and start a node, as the guide says.
set_up() {
    for name in $1; do
        on "$name" "$(code 'systemctl enable' |
            sed "s/-name a -host 10.0.0.1/-name $name -host $(host "$name")/")"
    done
}

# replace MACHINES: Lose their disks, and start them again.
replace() {
    on "$1" 'systemctl stop estoraje && rm -r /var/lib/private/estoraje /var/estoraje.log'
    on "$1" "$(code '$/ -replace/')"
    for name in $1; do eventually grep refilling "/run/$name/var/estoraje.log"; done
    on "$1" "$(code 's/ -replace//')"
    on "$1" '! grep -e -replace /etc/default/estoraje'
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

for name in a b c d; do
    mkdir -p /run/$name/etc/default /run/$name/etc/systemd/system /run/$name/var \
        /run/$name/usr/local/bin
    cp -r /etc/alternatives /etc/hosts /run/$name/etc 2>/dev/null
    ip address add "$(host $name)" dev lo
done

step "Starting three machines"
on a "$(code 'systemctl restart etcd')"
eventually sh -c "$(code 'endpoint health')"
set_up 'a b c'
eventually is_healthy 'a b c'
write_keys a old

step "The nodes have the metrics that the alerts use"
grep -o 'estoraje_[a-z_]*' .ops/alerts.yml >/run/metrics
while read -r metric; do on a "curl 10.0.0.1:8000/_metrics | grep -w $metric"; done </run/metrics

step "An upgrade"
on c "$(code 'make install') && $(code 'systemctl restart estoraje')"
eventually is_healthy 'a b c'

step "Adding a node, and removing it"
set_up d
eventually is_healthy 'a b c d'
run has_keys d old
on a "$(code '.partitions[]') | grep -x '31.log [a-d]'"
on a "$(code 'df -h') && $(code 'curl -X DELETE')"
eventually is_healthy 'a b c'
eventually test ! -e /run/d/var/estoraje.pid

step "Replacing a node"
replace c
eventually is_healthy 'a b c'
run has_keys c old

step "A corrupt log, and a bad sector"
on b 'systemctl stop estoraje && sed -i s/old/bad/ /var/lib/private/estoraje/07.log &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
on b "$(code 'rm /var')"
on b "$(code 07.unreadable)"
eventually is_healthy 'a b c'

step "A false alarm of a rollback"
on b 'systemctl stop estoraje && echo 0 >/var/lib/private/estoraje/generation &&
    systemctl start estoraje'
eventually grep 'is an old copy' /run/b/var/estoraje.log
on b "$(code 'mv id.old')"
eventually is_healthy 'a b c'

step "Backing up and restoring"
on a "backup=~/empty && mkdir ~/empty && ! ($(code '-port 8100'))"
{ code calm_epoch && code '-port 8100'; } >/run/cron
on a 'sh /run/cron'
backup=$(echo /run/a/backup-*) && export backup
on a "($(code '-port 8100')) | grep -x 200 && $(code '8000/?list') | grep -x 200"
write_keys a new
on 'a b c' "$(code 'old=~')"
on a "$(code 'del estoraje/view')"
eventually sh -c "$(code 'curl 10.0.0.1:8000/_ready') | grep 'two nodes'"
on 'b c' "$(code 'systemctl start estoraje')"
eventually is_healthy 'a b c'
run has_keys c old

step "The script for cron fails during a refill, which a full disk holds up"
on a 'systemctl stop estoraje'
data=/run/a/var/lib/private/estoraje
mv $data /run/data && mkdir $data && mount -t tmpfs -o size=32m none $data
rm /run/data/07.log && cp /run/data/* $data
on a 'systemctl start estoraje'
eventually sh -c 'curl -s 10.0.0.1:8000/_cluster_status | grep "moving.:true"'
eventually prints ok curl -s 10.0.0.1:8000/_ready
on a '! sh /run/cron'
run mount --options-mode ignore -o remount,size=256m $data
eventually is_healthy 'a b c'

step "Salvaging a backup"
on a "sed -i '3s/old/bad/' $backup/07.log && ! ($(code '-port 8100'))"
on a "$(code 'touch $backup')"
on a "($(code '-port 8100')) | grep -x 199"

step "A lost view"
on a 'systemctl stop etcd && rm -r /var/default.etcd && systemctl start etcd'
eventually grep etcdctl /run/a/var/estoraje.log
write_keys b new
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c'

step "Two lost replicas"
eventually prints 200 sh -c 'cat /run/a/var/lib/private/estoraje/*.log | grep -cx new'
replace 'b c'
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep accept-loss'
on b "$(code 'touch /var')"
eventually is_healthy 'a b c'
run has_keys c new

step "Caddy on d refuses removals however they are spelled, but no keys"
ip address add 10.0.0.5 dev lo && mkdir /run/d/etc/caddy
sed 's/node\([1-3]\):/10.0.0.\1:/g; /^:8000/a bind 10.0.0.5' .ops/Caddyfile >/run/d/etc/caddy/Caddyfile
on d 'echo caddy:x:0: >/etc/group && touch /etc/default/caddy
    echo ExecStart=caddy run --config /etc/caddy/Caddyfile >/etc/systemd/system/caddy.service
    systemctl start caddy'
eventually sh -c 'curl -fI 10.0.0.5:8000/key1 | grep "^Content-Security-Policy: sandbox.$"'
delete() { curl -so /dev/null -w '%{http_code}' -X DELETE --request-target "$1" 10.0.0.5:8000; }
for target in /_nodes/delete/.. /%5fnodes%2fdelete/x x:http://x/_nodes/delete/x; do
    run prints 403 delete $target
done
for target in /_NODES/delete/x /x/../_nodes/delete/x; do run prints 200 delete $target; done

step "Locking the door"
on d "($(code hash-password)) >/run/passwords; $(code 'import lock')"
eventually curl -k https://10.0.0.5:8000
cp /run/d/.local/share/caddy/pki/authorities/local/root.crt .
run prints "$(code 'try()' | sed -n 's/.*# //p')" sh -c "$(tr : = </run/passwords; code 'try()')"
run prints 401 curl -sk -w '%{http_code}' -H 'Host: other' https://10.0.0.5:8000/key1

step "The commands of both documents work"
