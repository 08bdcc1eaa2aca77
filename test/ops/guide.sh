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
cd "$(dirname "$0")/../.." || exit 1

if [ $$ != 1 ]; then
    .ops/need.sh --fetch curl etcd:etcd-server etcdctl:etcd-client jq wrk \
        bash haproxy openssl ip:iproute2 promtool:prometheus || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link set lo up 2>&1); then
        echo "This user cannot create namespaces ($error). Run the check as root."
        exit 1
    fi
    exec $isolate env -i PATH="/run/bin:$PATH" LD_LIBRARY_PATH="${LD_LIBRARY_PATH-}" \
        HOME=/run TMPDIR=/run test/ops/guide.sh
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

step "The README's example of a log also works if the reader keeps the fourth node"
run sh -c "$(grep -o 'grep -a .*' /run/session) | grep -x hello"

step "make status shows a node that has been killed"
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

step "make start shows why a node refuses its directory"
sed -i '1s/cluster/damaged/' data/node?/view
run sh -c 'make start 2>&1 | grep "view is corrupt"'
run all_have_stopped
sed -i '1s/damaged/cluster/' data/node?/view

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

step "The benchmark's script fails if a node freezes in the last second"
run make start
(sleep 1 && kill -STOP "$(cat data/node3.pid)") &
run sh -c '! wrk -t 2 -c 2 -d 2 -s bench/load.lua http://127.0.0.1:8000 -- \
    write 9 99 http://127.0.0.1:8000 http://127.0.0.1:8002 >/run/wrk'
run grep 'has not responded' /run/wrk
kill -CONT "$(cat data/node3.pid)"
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
    while IFS= read -r line; do export "$(echo "$line" | tr -d '"')"; done </etc/default/$unit
    command=$(setting ExecStart)
    mkdir -p /var/lib/private/$unit && cd /var || exit
    until sh -c "echo \$\$ >$state.pid; exec ${command:-$unit}"; do
        [ "$(setting Restart)" = on-failure ] || break
        sleep 1
        [ ! -e $state.stop ] || break
    done
    rm $state.pid
}
[ $1 != reload ] || [ ! -e $state.pid ] || kill -USR2 $(cat $state.pid)
case $1 in stop | restart)
    touch $state.stop
    [ ! -e $state.pid ] || kill $(cat $state.pid)
    while [ -e $state.pid ]; do sleep 0.1; done
    rm $state.stop
esac
[ $1 = stop ] || [ -e $state.pid ] || supervise </dev/null >>$state.log 2>&1 &
END

# These two stand in for ssh and scp. If /run/fault exists, ssh runs that script
# after it has sent 07.log.
cat >/run/bin/ssh <<'END'
#!/bin/sh
shift $(($# - 2))
enter "$(echo "${1#root@10.0.0.}" | tr 1234 abcd)" "$2" >/run/sent || exit
cat /run/sent 2>/dev/null # Like the real ssh, this hides a full disk.
case $2 in *07.log) [ ! -e /run/fault ] || exec sh /run/fault ;; esac
END
cat >/run/bin/scp <<'END'
#!/bin/sh
exec cp $(echo "$@" | sed 's,root@10.0.0.1:,/run/a,')
END

# enter MACHINE COMMANDS
cat >/run/bin/enter <<'END'
#!/bin/sh
HOME=/run/$1 exec unshare -m sh -ec 'for place in etc var usr/local/bin
    do mount --rbind "$HOME/$place" "/$place"; done; eval "$0"' "$2"
END
chmod +x /run/bin/*
ln -s /bin/true /run/bin/apt-get

host() { echo "10.0.0.$(echo "$1" | tr abcde 12347)"; }

# on MACHINES COMMANDS: Run shell commands on one machine after the other.
on() { for machine in $1; do run enter "$machine" "$2"; done; }

# set_up MACHINES: Install the program and start a node, as the guide says.
set_up() {
    for name in $1; do
        on "$name" "$(code 'systemctl enable' |
            sed "s/-name a -host 10.0.0.1/-name $name -host $(host "$name")/")"
    done
}

# replace MACHINES: Lose their disks, and start them again.
replace() {
    on "$1" "systemctl stop estoraje && $(code '-type f -delete') && rm /var/estoraje.log"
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

# The machine e keeps the backups.
for name in a b c d e; do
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

step "Adding a node"
set_up d
eventually is_healthy 'a b c d'
run has_keys d old

backups=/run/e/var/backups
mkdir $backups /run/e/etc/cron.d && mount -t tmpfs -o size=256m none $backups
code calm_status >/run/back-up
on e "$(code cron.d)"

# backup_fails REASON: The script gives that reason, and leaves no file behind.
backup_fails() {
    on e '! timeout 120 bash /run/back-up 2>/run/reason'
    run grep "$1" /run/reason
    run prints '' ls -A $backups
    rm -f /run/fault
}

step "A backup leaves nothing after a cut connection, damage, a full disk or a signal"
echo 'exit 255' >/run/fault
backup_fails 'cannot copy 07.log'
echo "sed -i 1s/synced/broken/ $backups/*/07.log" >/run/fault
backup_fails '07.log is corrupt'
run mount --options-mode ignore -o remount,size=64k $backups
backup_fails 'No space left'
run mount --options-mode ignore -o remount,size=256m $backups
echo 'echo $$ >/run/hung && exec sleep 600' >/run/fault
enter e 'exec bash /run/back-up' &
eventually test -s /run/hung
kill $! && rm /run/fault
eventually prints '' ls -A $backups
eventually test ! -e "/proc/$(cat /run/hung)"

step "Another node on port 8100 does not verify a backup"
./estoraje -port 8100 -dataPath /run/leftover 2>/dev/null &
eventually curl -fd value 127.0.0.1:8100/key
backup_fails 'cannot listen'
kill $! && wait $!

step "A backup fails if a move begins and ends during a copy"
cat >/run/fault <<'END'
enter d 'systemctl stop estoraje && rm /var/lib/private/estoraje/*.log /var/estoraje.log &&
    systemctl start estoraje' >/dev/null 2>&1
until grep -qs refilling /run/d/var/estoraje.log; do sleep 0.1; done
while curl -s '10.0.0.[1-4]:8000/_cluster_status' | grep -q 'moving":true'; do sleep 0.1; done
END
backup_fails 'the view has changed'
eventually is_healthy 'a b c d'

step "Backing up four nodes, of which one is down and has missed writes"
write_keys a stale
on b 'systemctl stop estoraje'
write_keys a old
on e 'bash /run/back-up | grep "has 200 keys"'
export backup=/run/backup
run mv $backups/* $backup
on b 'systemctl start estoraje'
eventually is_healthy 'a b c d'

step "Removing a node"
on a "$(code 'df -h') && $(code 'curl -X DELETE')"
eventually is_healthy 'a b c'
eventually test ! -e /run/d/var/estoraje.pid

step "Replacing a node"
replace c
eventually is_healthy 'a b c'
run has_keys c old

step "A corrupt log"
on b 'systemctl stop estoraje && sed -i s/old/bad/ /var/lib/private/estoraje/07.log &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
on b "$(code 'rm /var')"

step "A false alarm of a rollback"
on b 'systemctl stop estoraje && echo 0 >/var/lib/private/estoraje/generation &&
    systemctl start estoraje'
eventually grep 'is an old copy' /run/b/var/estoraje.log
on b "$(code 'mv id.old')"
eventually is_healthy 'a b c'

# backup_has COUNT: Open the backup as the guide says, and count its keys.
backup_has() {
    enter e "$(code 'ls $backup' | sed 's,estoraje,exec /usr/local/bin/&,')" >/run/opened 2>&1 &
    eventually grep ' ready$' /run/opened
    run prints "$1" sh -c "curl -s '127.0.0.1:8100/?list' | wc -l"
    kill $! && wait $!
    rm /run/opened
}

step "Restoring"
backup_has 200
write_keys a new
on 'a b c' "$(code 'old=~')"
on e "$(code 'del estoraje/view')"
eventually sh -c "$(code 'curl 10.0.0.1:8000/_ready') | grep 'two nodes'"
on 'b c' "$(code 'systemctl start estoraje')"
eventually is_healthy 'a b c'
run has_keys c old

step "A backup fails during a refill, which a full disk holds up"
on a 'systemctl stop estoraje'
data=/run/a/var/lib/private/estoraje
mv $data /run/data && mkdir $data && mount -t tmpfs -o size=32m none $data
rm /run/data/07.log && cp /run/data/* $data
on a 'systemctl start estoraje'
eventually sh -c 'curl -s 10.0.0.1:8000/_cluster_status | grep "moving.:true"'
eventually prints ok curl -s 10.0.0.1:8000/_ready
backup_fails 'data is moving'
run mount --options-mode ignore -o remount,size=256m $data
eventually is_healthy 'a b c'

step "Salvaging one log in a directory of its own"
keys=$(grep -ao 'key[0-9]*' $backup/07.log | sort -u)
mkdir /run/salvage
sed "s/ $(echo "$keys" | head -n 1) / damage /" $backup/07.log >/run/salvage/07.log
backup=/run/salvage
on e "$(code 'touch $backup')"
backup_has $(($(echo "$keys" | wc -l) - 1))

step "A lost view"
on a 'systemctl stop etcd && rm -r /var/default.etcd && systemctl start etcd'
eventually grep etcdctl /run/a/var/estoraje.log
write_keys b new
eventually prints 3 sh -c "($(code 'for node in')) | grep -c 'etcd.:false'"
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c'

step "Two lost replicas"
eventually prints 200 sh -c 'cat /run/a/var/lib/private/estoraje/*.log | grep -cx new'
replace 'b c'
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep accept-loss'
on b "$(code 'touch /var')"
eventually is_healthy 'a b c'
run has_keys c new

# ---- The door. HAProxy runs on d, but at an address of its own.

door=10.0.0.5:8000
ip address add 10.0.0.5 dev lo && mkdir /run/d/etc/haproxy
sed -i "s/bind :8000/bind $door/" .ops/haproxy.cfg

status() { curl --no-progress-meter -o /dev/null -w '%{http_code}\n' "$@"; }
signal() { kill "-$1" "$(cat "/run/$2/var/estoraje.pid")"; }
has_lines() { prints "$1" grep -c . "$2"; }

# A node that is back gets requests only once HAProxy has noticed that.
door_has_all_nodes() {
    log=/run/d/var/haproxy.log
    prints "$(grep -c 'is DOWN' $log)" grep -c 'is UP' $log
}

step "The door refuses scripts, and removals however they are spelled, but no keys"
on d "echo 'ExecStart=haproxy -W -f /etc/haproxy/haproxy.cfg \$EXTRAOPTS' \
    >/etc/systemd/system/haproxy.service && touch /etc/default/haproxy"
on d "$(code 'install -y haproxy')"
eventually sh -c "curl -fI $door/key1 | grep '^content-security-policy: sandbox.$'"
delete() { status -X DELETE --request-target "$1" $door; }
for target in /_nodes/delete/.. /%5fnodes%2fdelete/x "http://$door/_nodes/delete/x"; do
    run prints 403 delete "$target"
done
run prints 400 delete x:http://x/_nodes/delete/x
for target in /_NODES/delete/x /x/../_nodes/delete/x; do run prints 200 delete $target; done

# Three listings go to three nodes, so one of them waits for b.
step "A frozen node gets few writes, and a listing waits for it"
signal STOP b
for _ in a b c; do curl -s "$door/?list&prefix=key" >>/run/listed & done
eventually has_lines 400 /run/listed
status -Z --parallel-immediate --parallel-max 8 -d x "$door/frozen[1-200]" >/run/statuses
run test "$(grep -c 200 /run/statuses)" -ge 194

# The uploads time out after 7 seconds, and the listing is older than they are.
step "Faulty clients and a node that dies take no other node out"
printf 'GET /key1 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nmalformed\r\n' >/run/request
run sh -c "curl -s telnet://$door </run/request | grep 'HTTP/1.1 400'"
status -Z --parallel-immediate -H 'Content-Length: 9' -d x "$door/stalled[1-12]" >/run/statuses
run prints 12 grep -c 504 /run/statuses
run has_lines 400 /run/listed
signal KILL b
eventually has_lines 600 /run/listed
run curl -fsS --fail-early -d x "$door/after[1-200]"
run sh -c '! grep "node[13] is DOWN" /run/d/var/haproxy.log'
eventually is_healthy 'a b c'
eventually door_has_all_nodes

# The writes are chunked, so that the door waits for b until we kill it.
step "Neither the door nor curl repeats a write when its node dies"
curl -fsS --fail-early -H 'Transfer-Encoding: chunked' -d x "$door/once?[1-1000000]" 2>/run/error &
eventually curl -f $door/once
signal STOP b
eventually sh -c 'curl -s 10.0.0.1:8000/_nodes_discovery | grep false'
signal KILL b
eventually grep 'error: 502' /run/error

# We stop the node that lacks the first partition, and one that has it. So the
# first partition keeps its quorum, but those that the two nodes share do not.
step "A listing that breaks off looks broken"
on d 'rm -r /var/lib/private/estoraje'
set_up d
eventually is_healthy 'a b c d'
pair=$(curl -s 10.0.0.1:8000/_cluster_status |
    jq -r '([.nodes[].name] - .partitions[0])[0], .partitions[0][0]')
on "$pair" 'systemctl stop estoraje'
run prints '200 18' curl -so /dev/null -w '%{http_code} %{exitcode}' "$door/?list"
for version in --http1.0 --http2-prior-knowledge; do
    run sh -c "! curl -f $version '$door/?list'"
done
on "$pair" 'systemctl start estoraje'
eventually is_healthy 'a b c d'

step "A reload with an unknown hostname does not close the door"
on d "sed -i.good 's/10.0.0.[1-3]:/unknown.invalid:/' /etc/haproxy/haproxy.cfg"
on d "$(code 'systemctl reload haproxy')"
eventually grep -E 'Loading failure|Proxy estoraje stopped' /run/d/var/haproxy.log
eventually curl -f $door/key1
on d 'mv /etc/haproxy/haproxy.cfg.good /etc/haproxy/haproxy.cfg'

step "Locking the door, with a # in each password"
on d "($(code 'userlist users' | sed 's/base32/& | sed s,.,a#,/')) >/run/users"
on d "$(code 'openssl req')"
eventually curl -k https://$door
cp /run/d/etc/haproxy/door.crt .
run sh -c 'openssl x509 -in door.crt -noout -text >/run/certificate'
run prints CA:FALSE grep -o 'CA:[A-Z]*' /run/certificate
passwords=$(awk '$1 == "user" { print $2 "=" $4 }' /run/users)
run prints "$(code 'try()' | sed -n 's/.*# //p')" sh -c "$passwords; $(code 'try()')"

# curl reads a key, and then waits for the pipe before it sends a write.
step "A reload leaves a client's connection open for its next request"
mkfifo /run/pipe
client="-s --cacert door.crt -u writer:$(eval "$passwords" && echo "${writer-}") https://$door/key1"
sh -c "curl $client -o /run/read --next $client -T /run/pipe \
    -w '%{http_code} after %{num_connects} connects'" >/run/written &
eventually test -e /run/read
on d "$(code 'systemctl reload haproxy')"
eventually grep 'Proxy estoraje stopped' /run/d/var/haproxy.log
echo value >/run/pipe
eventually grep '200 after 0 connects' /run/written

step "All steps have passed"
