#!/bin/sh
# Run the commands of README.md as they are written there (make test-readme).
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
        ip:iproute2 promtool:prometheus || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link set lo up 2>&1); then
        echo "This user cannot create namespaces ($error). Run the check as root."
        exit 1
    fi
    exec $isolate env -i PATH="/run/bin:$PATH" LD_LIBRARY_PATH="${LD_LIBRARY_PATH-}" \
        HOME=/run TMPDIR=/run test/readme.sh
fi
trap 'exit 1' INT TERM

# The machines hide /var and /usr/local/bin, so we copy etcd too.
mount -t tmpfs none /run && ip link set lo up && mkdir /run/bin '/run/a checkout' &&
    cp "$(command -v etcd)" "$(command -v etcdctl)" /run/bin &&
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

# code TEXT: Print the README's first block or span of code that contains TEXT.
# If there is none, print a command that fails.
code() {
    awk -F '`' -v text="$1" '
        function offer(code) { if (!found && index(code, text)) found = code }
        /^```/ { offer(block); block = ""; is_block = !is_block; next }
        is_block { block = block $0 "\n"; next }
        { for (i = 2; i < NF; i += 2) offer($i) }
        END { print found ? found : "echo The README lacks this command; false" }
    ' README.md
}

step "Links"
find . -name '*.md' -exec grep -HoP '(\]\(|src=")\K[^:)"#]+(?=[)"#])' {} + >/run/links
while IFS=: read -r text path; do run test -e "${text%/*}/$path"; done </run/links

step "The flags that -help prints"
./estoraje -help | awk '$1 ~ /^-[a-z]/ { sub(/,/, ""); print $1 }' >/run/flags
run test -s /run/flags
while read -r flag; do run grep "^|.*\`$flag\`" README.md; done </run/flags

step "The size of the source, to the nearest thousand lines"
size="about $((($(wc -l <estoraje.c) + 500) / 1000)),000 lines"
run prints 2 grep -ci "$size" README.md

# ---- The local cluster.

# Succeed if no node and no etcd is running, whatever `make stop` says.
all_have_stopped() { ! grep -lE '^(estoraje|etcd)$' /proc/[0-9]*/comm; }

# page_shows PATTERN: Chromium runs the ring page's script for a second.
page_shows() {
    command -v chromium || return 0
    timeout 30 chromium --headless --no-sandbox --disable-gpu --dump-dom \
        --virtual-time-budget=1000 http://localhost:8000/ring | grep "$1"
}

step "The quick start, with variables that etcd would obey"
export ETCD_NAME=other ETCD_DATA_DIR=/run/other ETCD_INITIAL_CLUSTER_STATE=existing
export ETCDCTL_ENDPOINTS=localhost:1
code 'make start' >/run/session
run sh -c "$(sed -n '1s/^\$ //p' /run/session) | grep -xF '$(sed -n 2p /run/session)'"
run prints "$(sed '1,2d; /^\$ /d' /run/session)" \
    timeout 1 sh -ec "exec 2>/dev/null; $(sed -n '1d; s/^\$ //p' /run/session)"
run sh -c "$(code 'cat data/node1/view') | grep node3"
run sh -c 'make status | grep "node3.*false"'

step "The ring page$(command -v chromium >/dev/null || echo ' is skipped without chromium')"
eventually page_shows '>32 partitions lack a replica'
run make start
eventually page_shows '>All 32 partitions'
run prints hello curl -s localhost:8002/greeting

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

step "make bench prints a table with the README's rows and columns"
shape() { sed -n '/^| Median/,/^$/p' "$1" | sed -E 's/\| ([0-9]|TODO)[^|]*/| N /g' | grep .; }
run make -s bench ROUNDS=1 DURATION=1
cp /run/output /run/table
run prints "$(shape README.md)" shape /run/table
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
    done
    rm $state.pid
}
case $1 in stop | restart)
    [ ! -e $state.pid ] || kill $(cat $state.pid)
    while [ -e $state.pid ]; do sleep 0.1; done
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
            do mount --bind "$HOME/$place" "/$place"; done; eval "$0"' "$2"
    done
}

# set_up MACHINES: Install the program and start a node, as the README says.
set_up() {
    for name in $1; do
        on "$name" "$(code 'systemctl enable' |
            sed "s/-name a -host 10.0.0.1/-name $name -host $(host "$name")/")"
    done
}

lose_disk() { on "$1" 'systemctl stop estoraje && rm -r /var/lib/private/estoraje'; }

# is_healthy MACHINES: All of them say that exactly these nodes are in place.
is_healthy() {
    for name in $1; do
        curl -fsm 5 "$(host "$name"):8000/_ready" &&
            prints "$1" sh -c "curl -sm 5 $(host "$name"):8000/_cluster_status | jq -r '
                select(.etcd and (.moving | not)) |
                [.nodes[] | select(.reachable).name] | sort | join(\" \")'" || return 1
    done
}

# write_keys MACHINE VALUE; has_keys MACHINE VALUE
write_keys() { run curl -fsS --fail-early -d "$2" "$(host "$1"):8000/key[1-200]"; }
has_keys() { prints 200 sh -c "curl -s -w '\n' '$(host "$1"):8000/key[1-200]' | grep -cx $2"; }

# alerts_are MACHINE ALERT...: promtool plays the node's current metrics for ten
# minutes, in which each one that is not 0 keeps growing.
alerts_are() {
    code 'groups:' >/run/alerts.yml
    {
        echo '{rule_files: [alerts.yml], tests: [{interval: 15s, input_series: ['
        curl -s "$(host "$1"):8000/_metrics" |
            sed -n "s/^\(estoraje.*\) \(.*\)/{series: '\1', values: '\2+\2x40'},/p"
        echo "], promql_expr_test: [{eval_time: 10m, expr: 'group by (alertname)
            (ALERTS{alertstate=\"firing\"})', exp_samples: ["
        shift
        for alert; do echo "{labels: '{alertname=\"$alert\"}', value: 1},"; done
        echo ']}]}]}'
    } >/run/scenario.yml
    promtool test rules /run/scenario.yml
}

for name in a b c d; do
    mkdir -p /run/$name/etc/default /run/$name/etc/systemd/system /run/$name/var \
        /run/$name/usr/local/bin
    cp -r /etc/alternatives /etc/hosts /run/$name/etc 2>/dev/null
    ip address add "$(host $name)" dev lo
done

step "Starting three machines"
on a "$(code 'systemctl restart etcd')"
set_up 'a b c'
eventually is_healthy 'a b c'
run sh -c "$(code 'curl 10.0.0.1:8000/_cluster_status') | jq -e '.moving == false'"
write_keys a old
run alerts_are a

step "An upgrade"
on c "$(code 'systemctl restart estoraje')"
eventually is_healthy 'a b c'

step "Adding a node, and removing it"
set_up d
eventually is_healthy 'a b c d'
run has_keys d old
on a "$(code 'curl -X DELETE')"
eventually is_healthy 'a b c'
eventually test ! -e /run/d/var/estoraje.pid

step "Replacing a node"
lose_disk c
eventually alerts_are a NodeOrEtcdDown
set_up c
eventually is_healthy 'a b c'
run has_keys c old

step "A corrupt log"
on b 'systemctl stop estoraje && sed -i s/old/bad/ /var/lib/private/estoraje/07.log &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
run alerts_are b DiskFullOrCorrupt
on b 'rm /var/lib/private/estoraje/07.corrupt'
eventually alerts_are b

step "Backing up and restoring"
on a "$(code 'copy=~/backup')"
on a "$(code 'copy=~/backup')"
on a "mv ~/backup-* ~/backup
    timeout 2 $(code '-dataPath COPY' | sed 's|COPY|~/backup|') 2>&1 | grep ready"
write_keys a new
code 'del estoraje/view' >/run/restore
while read -r line; do
    case $line in
    *'# On each machine.') on 'a b c' "$line" ;;
    *'# On a.') on a "$line" ;;
    *'# On the others.') on 'b c' "$line" ;;
    *) run test -z "$line" ;;
    esac
done </run/restore
eventually is_healthy 'a b c'
run has_keys c old

step "A lost view"
on a 'systemctl stop etcd && rm -r /var/default.etcd && systemctl start etcd'
eventually grep etcdctl /run/a/var/estoraje.log
run alerts_are a NodeOrEtcdDown
write_keys b new
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c'

step "A lost majority"
eventually prints 200 sh -c 'cat /run/a/var/lib/private/estoraje/*.log | grep -cx new'
lose_disk 'b c'
set_up 'b c'
eventually grep accept-loss /run/b/var/estoraje.log
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep accept-loss'
eventually grep accept-loss /run/c/var/estoraje.log
run prints 503 curl -so /dev/null -w '%{http_code}' 10.0.0.1:8000/key1
eventually alerts_are a RequestsFail
on b "$(code 'touch /var')"
eventually is_healthy 'a b c'
run has_keys c new

step "The README's commands work"
