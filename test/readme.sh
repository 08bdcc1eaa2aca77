#!/bin/sh
# Run the commands in README.md as they are written there (make test-readme).
#
# They use fixed ports, addresses and paths, so the script moves into namespaces
# of its own. It needs no privileges, and all of its processes and files vanish
# when it exits. The quick start and the recipes run on localhost. Machines a to
# d each have their own network, /etc, /var/lib and /usr/local/bin.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
set -u
cd "$(dirname "$0")/.." || exit 1
PATH=$PATH:/usr/sbin:/sbin

if [ $$ != 1 ]; then
    test/need.sh etcdctl:etcd-client ip:iproute2 haproxy:haproxy nginx:nginx \
        ccache:ccache chromium:chromium || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link add switch type bridge 2>&1); then
        echo "Skipped: this user cannot create namespaces ($error)."
        exit 0
    fi
    exec $isolate env -i PATH="/run/bin:$PATH" HOME=/run TMPDIR=/run \
        test/readme.sh
fi
trap 'exit 1' INT TERM

# We work on a copy of the project in a private /run.
mount -t tmpfs none /run && ip link set lo up && mkdir /run/bin || exit 1
cp -r --preserve=timestamps Makefile README.md ./*.[ch] estoraje test /run
cp estoraje "$(command -v etcd)" "$(command -v etcdctl)" /run/bin || exit 1
cd /run || exit 1

# ---- Helpers.

step() { echo "$(date +%T) $*"; }
code() { curl -sm 20 -o /dev/null -w '%{http_code}' "$@"; }

fail() {
    tail -n 12 ./?/var/estoraje.log load.log command.log 2>/dev/null
    echo "FAILED: $*"
    exit 1
}

# Run a command that must succeed, either at once or after some attempts.
run() { "$@" >command.log 2>&1 || fail "$*"; }
eventually() {
    deadline=$(($(date +%s) + 75))
    until "$@" >command.log 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out: $*"
        sleep 0.1
    done
}

# prints TEXT COMMAND...
prints() {
    output=$(shift && "$@")
    [ "$output" = "$1" ] || ! echo "expected '$1', but got '$output'"
}

# block HEADING [NUMBER]
# Print the first, or another, block of code under a heading of the README.
block() {
    awk -v heading="$1" -v number="${2-1}" '
        /^```/ { is_code = !is_code; count += is_code; next }
        !is_code && sub(/^#+ /, "") { title = $0; count = 0 }
        is_code && title == heading && count == number { print; found = 1 }
        END { if (!found) print "echo The README has no such block; exit 1" }
    ' README.md
}

# line NUMBER HEADING [NUMBER]
line() { block "$2" "${3-1}" | sed -n "$1p" | grep . || echo false; }

step "The functions that the README and the tour name"
functions=$(grep -hv '() {' README.md test/tour.sh | grep -o '[a-z]*_[a-z_]*()')
for function in $functions; do
    run grep "^[a-z].*[ *]${function%)}" estoraje.c ring.c
done

# ---- The quick start and the recipes.

step "The quick start, watched in Chromium"
block estoraje | sed -n 's/^\$ //p' >quick-start
sh -ec "$(sed 1q quick-start)" >start.log 2>&1
run grep -xF "$(line 2 estoraje)" start.log

# The browser opens a page that frames the ring page and keeps logging its text,
# the number of replicas that it draws, and the number of missing ones.
run curl -f -H 'Content-Type: text/html' localhost:8000/watch -d '
    <iframe src="ring"></iframe><script>setInterval(() => {
        const page = frames[0].document
        const count = selector => page.querySelectorAll(selector).length
        console.log(page.body.innerText.replace(/\s+/g, " "),
            `drawn=${count("circle[fill]")} vacant=${count(".vacant")}.`)
    }, 300)</script>'
chromium --headless --no-sandbox --disable-gpu --enable-logging=stderr \
    --remote-debugging-port=0 http://localhost:8000/watch >page.log 2>&1 &
browser=$!
page_shows() { grep drawn= page.log | tail -n 1 | grep "$1"; }

n=$(awk '$2 == "PARTITIONS" { print $3 }' ring.h)
complete="All $n chains.*node3 Ready $n .*drawn=$((3 * n)) vacant=0"
eventually page_shows "$complete"
run prints hello sh -ec "exec 2>/dev/null; $(sed 1d quick-start)"
eventually page_shows "$n chains lack.*node3 Down.*=$((2 * n)) vacant=$n"
kill -9 "$(cat data/node1.pid)"
eventually page_shows "This node does not respond"
run make start
eventually page_shows "$complete"
kill $browser

# Each build has an empty local cache, as if it ran on another machine.
step "A shared build cache"
echo 'int main(void) { return 0; }' >hello.c
run env CCACHE_DIR=/run/cache1 sh -ec "$(block "A shared build cache")"
run env CCACHE_DIR=/run/cache2 sh -ec "$(block "A shared build cache")"
run sh -c 'ccache -d cache2 --print-stats | grep "^remote_storage_hit.[1-9]"'

step "A lock"
block "A lock" >with-lock
for shell in dash bash; do
    run prints "hi 7" timeout 20 $shell -c 'out=$(echo hi |
        $0 with-lock localhost:8000/lock sh -c "cat; exit 7"); echo $out $?'
    run prints 404 code localhost:8000/lock
done

# Holders never overlap, or mkdir would fail, and their tokens increase.
echo 'mkdir mutex && sleep 1.5 && echo $FENCING_TOKEN >>out && rmdir mutex' >job
seq 8000 8002 >ports
run xargs -a ports -P 3 -I PORT sh with-lock localhost:PORT/lock sh job
run sort -cu out

# A holder renews the lock, and its command is stopped if it loses the lock.
sh with-lock localhost:8000/lock sleep 60 2>lock.log &
eventually prints 200 code localhost:8000/lock
etag=$(curl -s -o /dev/null -w '%header{etag}' localhost:8000/lock)
run prints 200 code -H "If-None-Match: $etag" 'localhost:8000/lock?wait=9'
run prints 204 code -d thief localhost:8000/lock
wait $!
run prints 143 echo $?
run prints thief curl -s localhost:8000/lock

# Losing the lock is a failure even if the command exits with 0. The pipe closes
# in time only if the command's child has been stopped too.
echo 'trap "exit 0" TERM; curl -X DELETE localhost:8000/x; sleep 60 & wait' >job
run prints 1 timeout 20 sh -c \
    'out=$(sh with-lock localhost:8000/x sh job 2>/dev/null); echo $?'

# We leave two recipes waiting behind an nginx with its default timeouts, and
# come back to them later. The variable http_proxy sends them to nginx.
step "Following a configuration value, through nginx"
echo 'user root; daemon off; master_process off; pid /run/nginx.pid; events {}
    http { access_log /run/access.log; server {
        listen 8081; location / { proxy_pass http://127.0.0.1:8000; }
    } }' >nginx.conf
unshare -m sh -c 'mount -t tmpfs none /var/lib && mkdir /var/lib/nginx &&
    exec nginx -e stderr -c /run/nginx.conf' 2>nginx.log &
eventually curl -f localhost:8081/_ready
block "Following a configuration value" >follow
http_proxy=localhost:8081 sh follow >follow.log &
http_proxy=localhost:8081 sh with-lock localhost:8000/lock touch got-lock &
for value in first second third; do
    [ $value != third ] || run curl -f -X DELETE localhost:8001/config
    run curl -f -d $value localhost:8001/config
    eventually grep -x $value config
done

# ---- Machines. The first argument of most functions is a list of their names.

# systemd does not run here, so this script stands in for it. It runs the unit's
# ExecStart line, or for etcd does what Debian's unit does.
cat >bin/systemctl <<'END'
#!/bin/sh
for unit; do :; done
state=/var/lib/$unit
case $1 in stop | restart)
    [ ! -e $state.pid ] || kill "$(cat $state.pid)"
    while [ -e $state.pid ]; do sleep 0.05; done
esac
case $* in start* | restart* | 'enable --now'*)
    [ ! -e $state.pid ] || exit 0
    if [ $unit = etcd ]; then
        command="env $(cat /etc/default/etcd) etcd"
    else
        command=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/$unit.service)
    fi
    rm -f $state.status
    ($command & echo $! >$state.pid; wait $!; echo $? >$state.status
        rm $state.pid) </dev/null >>$state.log 2>&1 &
    until [ -s $state.pid ] || [ -e $state.status ]; do sleep 0.05; done
esac
END
chmod +x bin/systemctl
ln -s /bin/true bin/useradd

host() { echo "10.0.0.$(echo "$1" | tr abcd 1234)"; }
status_has() { curl -sm 5 "$(host "$1"):8000/_cluster_status" | grep -o "$2"; }
start_etcd() { on "$1" "$(block "Three machines" 1)"; }
start_node() { on "$1" "$(block "Three machines" 2)"; }
restore_view() { on a "$(line 3 "Repairing etcd")"; }

# on MACHINES COMMANDS
# Run shell commands, which must succeed, on one machine after another.
on() {
    for machine in $1; do
        run env NAME="$machine" HOST="$(host "$machine")" timeout 60 \
            nsenter -m -n -t "$(cat "$machine/pid")" \
            sh -ec "cd /run/$machine; $2"
    done
}

# Kill all processes on the machines at once, and empty their disks.
destroy() {
    for machine in $1; do
        cat "$machine"/var/*.pid
    done | xargs -r kill -9
    on "$1" 'while ls /var/lib/*.pid; do sleep 0.1; done
        rm -rf /var/lib/estoraje /var/lib/etcd'
}

# Lose machines with their members of etcd. Machine a has the newest view.
destroy_and_rebuild_etcd() {
    destroy "$1"
    start_etcd "$1"
    on "a b c" "$(line 1 "Repairing etcd")"
    on "a b c" "$(line 2 "Repairing etcd")"
    restore_view
}

# Succeed if these nodes are ready, and are all the nodes of the cluster.
is_settled() {
    for machine in $1; do
        curl -fsm 5 "$(host "$machine"):8000/_ready" || return 1
        status_has "$machine" '"moving":0,"etcd":true' || return 1
    done
    [ "$(status_has a '"name":"."' | cut -c 9 | sort | xargs)" = "$1" ]
}

expect_all_keys() {
    eventually is_settled "$1"
    on "$1" 'curl -fsS --fail-early "$HOST:8000/key[1-300]"'
}

# start_load URL
# Write and read keys until stop_load is called, which expects no failure.
start_load() {
    touch loading
    while [ -e loading ]; do
        curl -fZ --no-progress-meter -m 20 -d value "$1/load[1-20]"
        curl -fZ --no-progress-meter -m 20 "$1/key[1-20]"
    done >/dev/null 2>load.log &
    load=$!
}

stop_load() {
    rm loading
    wait $load
    [ ! -s load.log ] || fail "a request failed"
}

# A sleeping process keeps each machine's namespaces alive.
run ip link add switch up type bridge
run ip address add 10.0.0.100/24 dev switch
for name in a b c d; do
    mkdir -p $name/var $name/etc/default $name/etc/systemd/system
    unshare -nm sh -c 'echo $$ >$0/pid; exec sleep 3600' $name &
    eventually test -s $name/pid
    run ip link add to-$name master switch up type veth peer name eth0 netns $!
done
on "a b c d" 'ip address add $HOST/24 dev eth0
    ip link set eth0 up; ip link set lo up
    mount --bind /run/$NAME/etc /etc; mount --bind /run/$NAME/var /var/lib
    mount --bind /run/bin /usr/local/bin'

# ---- The procedures.

NODES="Restarting, adding, replacing and removing a node"
BACKUP="Backing up and restoring"

step "Three machines"
start_etcd "a b c"
start_node "a b c"
on a '! command -v systemd-analyze ||
    ! systemd-analyze verify estoraje.service 2>&1 | grep estoraje'
eventually is_settled "a b c"
run curl -fsS --fail-early -d value '10.0.0.1:8000/key[1-300]'

step "A rolling restart under load, behind haproxy"
block "haproxy in front of three nodes" >haproxy.cfg
haproxy -f haproxy.cfg >haproxy.log 2>&1 &
eventually curl -f localhost:8080/_ready
start_load localhost:8080
on "a b c" "$(block "$NODES" 1)"
stop_load
run prints 2 grep -c 'ready on' c/var/estoraje.log

step "An etcd that has been emptied, and a new node that starts too early"
start_load 10.0.0.2:8000
on a 'etcdctl del estoraje/view'
eventually status_has a '"etcd":false'
start_node d
eventually status_has d '"name":"d"'
run prints 503 code 10.0.0.4:8000/key1
on d 'systemctl stop estoraje'
restore_view
on d 'rm -r /var/lib/estoraje; systemctl start estoraje'
expect_all_keys "a b c d"

step "Removing a running node, adding it again, and removing it when it is dead"
on d "$(block "$NODES" 2)"
eventually grep -x 0 d/var/estoraje.status
expect_all_keys "a b c"
start_node d
expect_all_keys "a b c d"
stop_load
destroy d
on a "$(line 1 "$NODES" 2)"
expect_all_keys "a b c"

step "The waits behind nginx have run out without an error"
eventually grep 'config?wait.*" 304 ' access.log
eventually grep 'lock?wait.*" 304 ' access.log
run prints "" grep '" 5[0-9][0-9] ' access.log
run prints "" cat nginx.log
run prints 3 grep -c changed follow.log
run test ! -e got-lock
run curl -f -X DELETE localhost:8001/lock
eventually test -e got-lock
run make stop

for lost in c "b c"; do
    step "Replacing machines, with their members of etcd: $lost"
    destroy_and_rebuild_etcd "$lost"
    start_node "$lost"
    expect_all_keys "a b c"
done

# The cluster moves on after the backup: a key is written, and a node joins.
step "$BACKUP"
start_load 10.0.0.2:8000
view=$(status_has a '"view":[0-9]*,')
on "a b c" "$(block "$BACKUP" 1)"
run status_has a "$view"
stop_load
run prints 201 code -d value 10.0.0.1:8000/later
start_node d
expect_all_keys "a b c d"
destroy d
for number in $(seq "$(block "$BACKUP" 2 | wc -l)"); do
    on "a b c" "$(line "$number" "$BACKUP" 2)"
done
expect_all_keys "a b c"
run prints 404 code 10.0.0.1:8000/later

step "An etcd that has gone back to an old view"
on a 'etcdctl put estoraje/view <backup/view'
eventually status_has a '"etcd":false'
restore_view
expect_all_keys "a b c"

step "A corrupt log"
on c 'systemctl stop estoraje'
log=$(grep -l key1value c/var/estoraje/*.log)
run sed -i s/key1value/key1VALUE/ "$log"
on c 'systemctl start estoraje'
eventually grep -x 1 c/var/estoraje.status
run grep "${log#c/var/} is corrupt" c/var/estoraje.log
on c "mv /run/$log .; systemctl start estoraje"
expect_all_keys "a b c"
run grep key1value "$log"

# Node a is evicted and misses a write. Then b and c are lost, but not before a
# has returned and learned the newest view.
step "Losing all replicas, with an older copy on an evicted node"
on a 'systemctl stop estoraje'
eventually prints 204 code -d new 10.0.0.2:8000/key1
on "b c" 'kill -9 $(cat /var/lib/estoraje.pid)'
on a 'systemctl start estoraje'
eventually status_has a '"view"'
destroy_and_rebuild_etcd "b c"
on "b c" 'mkdir /var/lib/estoraje; cp ../a/var/estoraje/*.log /var/lib/estoraje'
start_node "b c"
on a "$(block "Repairing nodes")"
expect_all_keys "a b c"
run prints value curl -s 10.0.0.3:8000/key1
eventually test ! -e a/var/estoraje/accept-loss

step "Losing all replicas, without any copy"
on "a b c" 'systemctl stop estoraje; rm -r /var/lib/estoraje'
on "a b c" 'systemctl start estoraje'
eventually status_has c '"view"'
run prints 503 code 10.0.0.3:8000/key1
on c "$(block "Repairing nodes")"
eventually is_settled "a b c"
run prints 404 code 10.0.0.1:8000/key1

step "Everything in the README works as it is written."
