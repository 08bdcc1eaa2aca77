#!/bin/sh
# Run the commands in README.md and .ops/README.md as they are written there,
# with the files that make install-service installs (make test-readme).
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
    # Some commands run with cron's PATH, so a tool in build/tools will not do.
    PATH=/usr/bin:/bin:/usr/sbin:/sbin .ops/need.sh curl etcd:etcd-server jq wrk \
        etcdctl:etcd-client ip:iproute2 nft:nftables pgrep:procps socat haproxy \
        nginx promtool:prometheus ccache chromium || exit 1
    isolate="unshare -rnmpf --kill-child --mount-proc"
    if ! error=$($isolate ip link add switch type bridge 2>&1); then
        echo "This user cannot create namespaces ($error). Run the check as root."
        exit 1
    fi
    exec $isolate env -i PATH="/run/bin:/usr/local/bin:$PATH" HOME=/run TMPDIR=/run \
        test/readme.sh
fi
trap 'exit 1' INT TERM

# We work on a copy of the project in a private /run.
mount -t tmpfs none /run && ip link set lo up && mkdir /run/bin || exit 1
cp -r --preserve=timestamps Makefile README.md ./*.[ch] estoraje test bench \
    .ci .ops /run || exit 1
cp "$(command -v etcd)" "$(command -v etcdctl)" /run/bin || exit 1
cd /run || exit 1

# ---- Helpers.

step() { echo "$(date +%T) $*"; }
code() { curl -sm 20 -o /dev/null -w '%{http_code}' "$@"; }

fail() {
    tail -n 12 ./?/var/estoraje*.log load.log command.log 2>/dev/null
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

# block HEADING [SELECTOR]
# Print code from under a heading of either text. SELECTOR is the number of a
# block, by default 1, or a part of a command that stands within a sentence.
# The file "used" lets us check in the end that nothing has been left out.
block() {
    echo "$1 ${2-1}" >>used
    awk -F '`' -v heading="$1" -v selector="${2-1}" '
        /^ *```/ { is_code = !is_code; count += is_code; next }
        !is_code && sub(/^#+ /, "") { title = $0; count = 0 }
        title != heading { next }
        is_code && count == selector { print; found = 1 }
        !is_code && selector ~ /[a-z]/ {
            for (i = 2; i < NF && !found; i += 2)
                if (index($i, selector)) { print $i; found = 1 }
        }
        END { if (!found) { print "false"; print heading, selector >>"missing" } }
    ' README.md .ops/README.md
}

# line NUMBER HEADING [NUMBER]
line() { block "$2" "${3-1}" | sed -n "$1p" | grep . || echo false; }

step "The story is an excerpt of the one that make test checks"
block "Learning from it" >excerpt
run prints "" sh -c 'diff -d excerpt test/stories/03-isolated.txt | grep "^< ."'

anchors() { sed -n 's/^##* //p' | tr 'A-Z ' a-z- | tr -cd 'a-z0-9_\n-'; }

step "Links and anchors"
find . -name '*.md' -exec grep -HoP '(\]\(|src=")\K[^:)"]+(?=[)"])' {} + >links
while IFS=':#' read -r text path anchor; do
    target=${text%/*}/${path:-${text##*/}}
    [ -e "$target" ] || fail "$text links to $path"
    case $anchor in
    L[0-9]*) sed -n "${anchor#L}p" "$target" | grep -q . ;;
    ?*) anchors <"$target" | grep -qx "$anchor" ;;
    esac || fail "$text links to $path#$anchor"
done <links

# We join the parts of the server's strings. The last two messages come from
# the C library and from systemd.
step "The messages that the table of repairs quotes"
sed -n '/^| What you see/,/^$/p' .ops/README.md >repairs
{
    grep -v '^ */\?\* ' estoraje.c | tr -d '\n' | sed 's/"[ \\]*"//g'
    grep -v '^#' .ops/estoraje-check
    echo "Input/output error, Dependency failed"
} >messages
cut -d '|' -f 2 repairs | grep -o '`[^`]*`' | tr -d '`' >quotes
run test -s quotes
while read -r quote; do run grep -qF -e "$quote" messages; done <quotes

# leads_to HEADING
# Succeed if, for some line of the input, the first matching row of that table
# links to HEADING. A row with "although" has a condition that we cannot judge.
leads_to() {
    awk -F '|' -v link="(#$(echo "# $1" | anchors))" '
        NR == FNR { symptoms[++rows] = $2; is_goal[rows] = index($3, link); next }
        {
            for (row = 1; row <= rows; row++)
                for (i = split(symptoms[row], quotes, "`") - 1; i > 1; i -= 2) {
                    if (!index($0, quotes[i])) continue
                    if (is_goal[row]) found = 1
                    if (symptoms[row] !~ /although/) next
                }
        }
        END { exit !found }' repairs -
}
BROKEN="A disk is slow or broken"
echo "cannot open 07.log: Input/output error" >message
run leads_to "$BROKEN" <message
block Installing 1 | grep -q nofail || fail "the entry for fstab lacks nofail"

# A power cut can empty a file that gets its name before it has been synced.
step "Each installed file is synced under another name first"
mkdir spy
printf '#!/bin/sh\nrealpath "$@" >>/run/synced\n' >spy/sync
chmod +x spy/sync
run env PATH="/run/spy:$PATH" make install-service DESTDIR=/run/staged
find /run/staged -type f >installed
while read -r file; do run grep -xF "$file.new" synced; done <installed
run cmp .ops/README.md staged/usr/local/share/doc/estoraje/README.md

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

# There are no containers here, so we see only that the names exist.
step "The file and the service that the commands for Docker name"
block estoraje 2 | sed -n 's/.* compose -f \(.*\) kill /\1 /p' >docker
read -r file service <docker
run grep -x "  $service:" "$file"

step "The API"
run prints "$(block API | grep -v '^\$ ')" sh -ec "$(block API | sed -n 's/^\$ //p')"

# Each build has an empty local cache, as if it ran on another machine.
step "A shared build cache"
echo 'int main(void) { return 0; }' >hello.c
run env CCACHE_DIR=/run/cache1 sh -ec "$(block Recipes); ccache cc -c hello.c"
run env CCACHE_DIR=/run/cache2 sh -ec "$(block Recipes); ccache cc -c hello.c"
run sh -c 'ccache -d cache2 --print-stats | grep "^remote_storage_hit.[1-9]"'

step "A lock"
run sh -c "$(block Recipes with-lock | sed 's/COMMAND.../true/')"
cp .ops/recipes/with-lock .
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
block Recipes follow-key | sed s/FILE/config/ >follow
http_proxy=localhost:8081 sh follow >follow.log &
http_proxy=localhost:8081 sh with-lock localhost:8000/lock touch got-lock &
for value in first second third; do
    [ $value != third ] || run curl -f -X DELETE localhost:8001/config
    run curl -f -d $value localhost:8001/config
    eventually grep -x $value config
done

# ---- Machines. The first argument of most functions is a list of their names.

# systemd does not run here, so this script stands in for it. It runs a unit's
# command with the unit's environment, and obeys its rules for restarting.
cat >bin/systemctl <<'END'
#!/bin/sh
setting() {
    cat /etc/systemd/system/$unit.service /etc/systemd/system/$unit.service.d/* \
        2>/dev/null | sed -n "s/^$1=//p"
}
supervise() {
    set -a
    [ $unit != etcd ] || . /etc/default/etcd
    for file in $(setting EnvironmentFile); do . $file; done
    command=$(setting ExecStart)
    while [ -e $state.wanted ]; do
        sh -c "echo \$\$ >$state.pid; exec ${command:-$unit}"
        status=$?
        rm $state.pid
        echo "exit code $status"
        [ "$(setting Restart)" = on-failure ] || break
        echo 0 $(setting RestartPreventExitStatus) | grep -qw $status && break
        [ ! -e $state.wanted ] || sleep 1
    done
    rm -f $state.running
}
start() {
    [ ! -e $state.running ] || return 0
    touch $state.wanted $state.running
    supervise </dev/null >>$state.log 2>&1 &
}
stop() {
    rm -f $state.wanted
    while [ -e $state.running ]; do
        pid=$(cat $state.pid)
        [ "$pid" = "${signalled-}" ] || kill $pid
        signalled=$pid
        sleep 0.05
    done 2>/dev/null
    return 0
}
if [ $1 = reboot ]; then
    ip link set eth0 down && sleep 4 && ip link set eth0 up
    exec systemctl start estoraje
fi
action=$1
shift
[ "${1-}" != --now ] || action="$action now"
for unit; do
    case $unit in -*) continue ;; esac
    state=/var/lib/$unit
    case $action in
    start | 'enable now') start ;;
    stop | 'disable now') stop ;;
    restart) stop; start ;;
    is-active) [ -e $state.running ] || exit 3 ;;
    kill) rm -f $state.wanted; kill -9 $(cat $state.pid); stop ;;
    enable) ;;
    *) exit 1 ;;
    esac
done
END
cat >bin/systemd-run <<'END'
#!/bin/sh
unit=$(echo "$*" | sed 's/.*--unit \([^ ]*\).*/\1/')
while [ "${1#/}" = "$1" ]; do shift; done
echo "ExecStart=$*" >/etc/systemd/system/$unit.service
systemctl start $unit
END
cat >bin/journalctl <<'END'
#!/bin/sh
if [ "$1 $2" = "_SYSTEMD_UNIT=estoraje.service -n" ]; then
    grep -v '^exit code' /var/lib/estoraje.log | tail -n "$3"
    exit
fi
[ "$1 $3" = "-u -n" ] && tail -n "$4" "/var/lib/$2.log"
END

# Only root exists in our namespace, and the packages are installed already.
printf '#!/bin/sh\necho "$2:x:0:0::/:" >>/etc/passwd\n' >bin/useradd
printf '#!/bin/sh\nsed -i "s/^NAME=$/&$name/; s/^HOST=$/&$host/" "$1"\n' >bin/editor
chmod +x bin/*
ln -s /bin/true bin/apt-get
ln -s /bin/true bin/timedatectl

host() { echo "10.0.0.$(echo "$1" | tr abcd 1234)"; }

# enter MACHINE COMMANDS
# Run commands in a new shell. As in a terminal, only the last status counts.
enter() {
    timeout 100 nsenter -m -n -t "$(cat "$1/pid")" bash -c "cd /run; HOME=/root
        [ ! -e /etc/default/estoraje ] || . /etc/default/estoraje; $2"
}

# A sleeping process keeps each machine's namespaces alive.
run ip link add switch up type bridge
run ip address add 10.0.0.100/24 dev switch
for name in a b c d; do
    mkdir -p $name/var $name/bin $name/root
    (cd $name && mkdir -p etc/default etc/systemd/system etc/cron.d \
        etc/haproxy etc/prometheus var/estoraje)
    cp -a /etc/alternatives $name/etc
    unshare -nm sh -c 'echo $$ >$0/pid; exec sleep 3600' $name &
    eventually test -s $name/pid
    run ip link add to-$name master switch up type veth peer name eth0 netns $!
    run enter $name "ip address add $(host $name)/24 dev eth0 &&
        ip link set eth0 up && ip link set lo up && cd $name &&
        mount --bind etc /etc && mount --bind bin /usr/local/bin &&
        mount --bind root /root && mount -t tmpfs none /var &&
        mkdir /var/lib /var/backups && mount --bind var /var/lib"
done
mkdir shared
SHARED=/run/shared

# ---- Helpers for the procedures.

# Expect a line in the output of the previous command.
has_printed() { grep -q "$1" command.log || fail "expected a line with $1"; }

# on MACHINES COMMANDS
# Run commands, which must succeed, on one machine after another.
on() { for machine in $1; do run enter "$machine" "$2"; done; }

# follow MACHINES HEADING [SELECTOR [EDIT]]
# EDIT is a script for sed, which fills in what the text leaves to the reader.
follow() { for machine in $1; do run attempt "$machine" "$2" "${3-1}" "${4-}"; done; }
attempt() { enter "$1" "$(block "$2" "$3" | sed "${4-}")"; }

# refuses MACHINE HEADING SELECTOR [EDIT]
# Expect a block to fail, because this is the wrong situation for it.
refuses() {
    if attempt "$@" >command.log 2>&1; then
        fail "block $3 of '$2' has not refused on $1"
    fi
}

has_logged() { enter "$1" 'journalctl -u estoraje -n 30' | grep "$2"; }

# log_leads_to MACHINE HEADING
log_leads_to() { has_logged "$1" . | leads_to "$2"; }

crash() { on "$1" "systemctl kill -s KILL $2; systemctl stop $2"; }

# Kill all processes on the machines, and empty their disks.
destroy() {
    crash "$1" "estoraje etcd"
    on "$1" 'rm -rf /var/lib/estoraje/* /var/lib/etcd/estoraje'
}

# Follow step 1 of "Installing", with each machine's name and address.
prepare() {
    for name in $1; do
        follow "$name" Installing 2 "s/editor/name=$name host=$(host "$name") &/"
    done
}

# Expect that these nodes form a healthy cluster, which has all keys.
expect_all_keys() {
    nodes=$(for name in $1; do printf ' %s' "$name=$(host "$name"):8000"; done)
    eventually prints "healthy:$nodes" enter a 'estoraje-check | tail -n 1'
    for name in $1; do
        run curl -fsS --fail-early "$(host "$name"):8000/key[1-300]"
    done
}

# start_load URL
# Write and read keys until stop_load is called, which expects no failure.
start_load() {
    touch loading
    while [ -e loading ]; do
        curl -fZ --no-progress-meter -m 20 -d value "$1/load[1-20]"
        curl -fZ --no-progress-meter -m 20 "$1/key[1-20]"
        sleep 0.05
    done >/dev/null 2>load.log &
    load=$!
}

stop_load() {
    rm loading
    wait $load
    [ ! -s load.log ] || fail "a request failed"
}

count_requests_of_c() {
    curl -fsS 10.0.0.3:8000/_metrics | grep '^estoraje_request_seconds_count'
}

# set_state NODE STATE
# socat succeeds even if haproxy rejects the command, so we check the output.
set_state() { run prints "" attempt a "Draining a node" 1 "s|/a |/$1 |; s/drain/$2/"; }

haproxy_uses_c() {
    count_before=$(count_requests_of_c) || return 1
    curl -fsS '10.0.0.1:8080/key[1-3]' || return 1
    count_after=$(count_requests_of_c) || return 1
    [ "$count_after" != "$count_before" ]
}

# has_alert LABELS [PERIOD]
has_alert() {
    curl -fsS 10.0.0.1:9090/api/v1/query --data-urlencode \
        "query=last_over_time(ALERTS{$1}[${2-2s}])" | grep alertname
}

# The test cannot wait for minutes, so Prometheus also gets a copy of each rule
# that fires after two seconds. Its name begins with "Quick".
fires() { eventually has_alert "alertname='Quick$1',alertstate='firing'"; }

# expect_firing COUNT ALERT TIME SERIES
# Have promtool evaluate the rules on made-up series, with one value per minute.
expect_firing() {
    echo "{rule_files: [.ops/alerts.yml], tests: [{interval: 1m, input_series: [$4],
        promql_expr_test: [{eval_time: $3, exp_samples: [{value: $1}], expr:
        'count(ALERTS{alertname=\"$2\",alertstate=\"firing\"}) or vector(0)'}]}]}" >rules.yml
    run promtool test rules rules.yml
}

has_settled_with() {
    curl -fsS 10.0.0.1:8000/_cluster_status | jq -en "input | .moving == 0 and
        [.nodes[].status] == [range($1) | \"Ready\"]"
}

# ---- The procedures.

PLAIN="A cluster on three machines"
step "$PLAIN"
detach='s|&$|>>~/log 2>\&1 \& echo $! >>~/pids|'
for name in a b c; do
    follow $name "$PLAIN" 1 "1s/=a /=$name /; 1s/10.0.0.1/$(host $name)/; $detach"
done
eventually has_settled_with 3
eventually curl -f -d plain 10.0.0.2:8000/key
follow d "$PLAIN" 2 "$detach"
eventually has_settled_with 4
eventually prints plain curl -s 10.0.0.4:8000/key
follow a "$PLAIN" 3
eventually has_settled_with 3
on "a b c" 'kill -9 $(cat ~/pids)'
for name in a b c d; do eventually prints "" enter $name 'ss -Hltn'; done
on "a b c d" 'rm -r /root/*'

step Installing
prepare "a b c"

# Machine c gets its address only after etcd and the node have failed.
on c 'ip address flush dev eth0'
follow "a b c" Installing 3
follow "a b c" Installing 4
eventually has_logged c "cannot listen"
on c 'ip address add 10.0.0.3/24 dev eth0'
eventually prints "$(block Installing 5 | sed 1d)" attempt c Installing 5 's/^# //; q'
run curl -fsS --fail-early -d value '10.0.0.1:8000/key[1-300]'

# This curl shifts the clock in b's metrics, and delays them on both ways.
step "Clocks that differ, and a node that is merely slow"
cat >spy/curl <<'END'
#!/bin/sh
PATH=${PATH#*:}
case $* in *10.0.0.2:8000/_metrics) ;; *) exec curl "$@" ;; esac
sleep $DELAY
curl "$@" | awk "/^estoraje_time_seconds/ { \$2 = sprintf(\"%.0f\", \$2 + $SHIFT) } 1"
sleep $DELAY
END
chmod +x spy/curl
check='PATH=/run/spy:$PATH estoraje-check'
eventually enter a "SHIFT=3 DELAY=0 $check | grep 'clocks differ: node b is'"
eventually enter a "SHIFT=-3 DELAY=0 $check | grep 'ahead of node b'"
on a "! SHIFT=2 DELAY=2 $check | grep clocks"

step "Alerts and haproxy"
on a 'cp .ops/alerts.yml /etc/prometheus/estoraje.yml'
on a "cd /etc/prometheus
    sed 's/alert: /&Quick/; s/for: .*/for: 2s/' estoraje.yml >quick.yml
    echo 'global: {evaluation_interval: 500ms}
$(sed 's/15s/500ms/; s/estoraje.yml/&, quick.yml/' .ops/prometheus.yml)' >prometheus.yml
    echo 'ExecStart=prometheus --config.file /etc/prometheus/prometheus.yml \
        --storage.tsdb.path /var/lib/metrics' | tr -d '\\\\\n' \
        >/etc/systemd/system/prometheus.service
    echo 'ExecStart=haproxy -f /etc/haproxy/haproxy.cfg' \
        >/etc/systemd/system/haproxy.service"
follow a Alerts
on a 'curl -fsS 10.0.0.1:8000/_metrics | promtool check metrics'

# Debian's haproxy.cfg begins with this socket.
mkdir haproxy
on a "printf 'global\nstats socket /run/haproxy/admin.sock level admin\n' \
    >/etc/haproxy/haproxy.cfg"
on a 'cat .ops/haproxy.cfg >>/etc/haproxy/haproxy.cfg'
follow a haproxy

# wrk keeps haproxy busy. If a node were not drained, some requests would be on
# their way to it when haproxy marks it as down, and they would fail.
step "Restarting and upgrading under load, behind haproxy"
eventually curl -f 10.0.0.1:9090/-/ready
start_load 10.0.0.1:8080
wrk -t 1 -c 8 -d 600 --timeout 20 http://10.0.0.1:8080/key1 >wrk.log &
wrk=$!
set_state a drain
follow a Restarting
set_state a ready
set_state b drain
follow b Restarting 2
on b 'estoraje-check 60'
set_state b ready
set_state c drain
follow c Upgrading 1
follow c Upgrading 2
follow c Upgrading 3
has_printed "\"$(./estoraje -version | cut -d ' ' -f 2)\""
set_state c ready
kill -INT $wrk
wait $wrk
stop_load
run grep '[1-9][0-9]* requests in' wrk.log
run prints "" grep -e 'Socket errors' -e Non-2xx wrk.log
run has_alert "alertname!~'Quick.*|.*BackupOld',alertstate='pending'" 10m
run prints "" has_alert "alertname!~'Quick.*',alertstate='firing'" 10m

# Node c has just restarted, so wait until haproxy uses it again, and then freeze
# it. At least one of three requests goes to c, and must get 502 from haproxy.
# curl exits with 28 if a request hangs, and a 503 would wrongly promise that the
# write has not been applied.
step "A frozen node behind haproxy"
eventually haproxy_uses_c
on c 'kill -STOP $(pgrep -f "[-]name c ")'
curl -sZm 20 --parallel-immediate -d x -w '%{exitcode} %{http_code}\n' \
    -o /dev/null '10.0.0.1:8080/frozen[1-3]' >frozen 2>/dev/null
run grep ' 502' frozen
run prints "" grep -e '^28' -e 503 frozen

# A node whose disk hangs looks the same, from its own machine and from others.
for name in c a; do
    eventually enter $name 'estoraje-check | grep "node c .*hangs" >message'
    run leads_to "$BROKEN" <message
done

step "A node is down, and so is its member of etcd"
crash c "estoraje etcd"
eventually log_leads_to a "A node is down"
for alert in EstorajeNodeDown EstorajeDegraded EtcdMemberDown; do
    fires $alert
done
refuses a Repairs 1
has_printed "^clients are served by 10.0.0.1:8000 10.0.0.2:8000$"
has_printed "node c is Down at 10.0.0.3"
! grep hangs command.log || fail "a dead node does not hang"
refuses c Repairs 1
has_printed "^clients are served by 10.0.0.1:8000 10.0.0.2:8000$"
has_printed "^this node does not answer, and last logged: ."
run prints 0 enter c 'estoraje-check 2>&1 | grep -c curl'
refuses a Restarting 1
refuses a Restarting 2
NEEDS="A partition needs a node that is down"
refuses a "$NEEDS" start-stand-in s/NAME/c/
has_printed '^200 .*10.0.0.2:8000/_ready'

step "Backing up meanwhile, with cron's environment"
fires EstorajeBackupOld
on a 'mkdir -p /var/lib/prometheus/node-exporter'
follow a "Backing up"
on a 'env -i PATH=/usr/bin:/bin sh -c "$(cut -d " " -f 7- /etc/cron.d/estoraje-*)"'
run prints 2 enter a 'ls /var/backups/estoraje | wc -l'
refuses c "Backing up" 1
run prints "" enter c 'ls /var/backups/estoraje'

step "The alert for an old backup"
read -r metric time <a/var/prometheus/node-exporter/estoraje.prom
run test "$time" -ge $(($(date +%s) - 300))
series="{series: 'up{job=\"estoraje\",instance=\"a:8000\"}', values: 1x1700},
    {series: '$metric{instance=\"a:9100\"}', values: 0x1700}"
expect_firing 0 EstorajeBackupOld 25h "$series"
expect_firing 1 EstorajeBackupOld 28h "$series"

step "Verifying backups"
backup=$(enter a 'ls -d /var/backups/estoraje/a-* | tail -n 1')
run prints intact enter a "estoraje-verify $backup"
on a "cp -r $backup /root/bad; sed -i s/key1value/key1XXXXX/ /root/bad/*.log"
on a '! estoraje-verify /root/bad'
has_printed 'log is corrupt'

# Under a name that is in no chain, the node would set that log aside, and start.
on a 'sed -i s/^NAME=a/NAME=x/ /etc/default/estoraje; ! estoraje-verify /root/bad'
has_printed 'log is corrupt'
on a 'sed -i s/^NAME=x/NAME=a/ /etc/default/estoraje'
on a 'rm /root/bad/07.log; ! estoraje-verify /root/bad'
has_printed 'a log is missing'

# Overwrite a byte of a live log in place, and repair it afterwards. We damage a
# key that was written long ago. The log's header may not cover a new record yet,
# and the damage would then pass for a torn write.
place=$(enter a 'grep -abo key1value /var/lib/estoraje/*.log')
poke="dd conv=notrunc bs=1 of=${place%%:*} seek=$(echo "$place" | cut -d : -f 2)"
on a "printf X | $poke"
refuses a "Backing up" 1
has_printed 'FAILED.*log is corrupt'
on a "printf k | $poke"
run prints 2 enter a 'ls /var/backups/estoraje | wc -l'

# A backup needs 245 MiB here. Each of these directories takes 20 MiB, and two
# of them are what power cuts have left.
step "A tight disk for backups"
on a 'mkdir ~/small && mount -t tmpfs -o size=250m none ~/small && cd ~/small &&
    for old in a-2000010{1,2,3}T000000Z-view1 unfinished.{a,old}; do
        mkdir $old && fallocate -l 20M $old/00.log
    done && touch -d "2 days ago" unfinished.old && mkdir unfinished.busy'
on a '! flock ~/small estoraje-backup ~/small && test -e ~/small/unfinished.a'
on a '! estoraje-backup ~/small'
has_printed 'KiB of free space'
list_small() { enter a 'ls ~/small | grep -oP "^a-2000010\K.|^unfinished.\K.*" | xargs'; }
run prints "1 2 3 busy" list_small
on a 'mount --options-mode ignore -o remount,size=290m ~/small'
on a 'PATH=/run/spy:$PATH estoraje-backup ~/small'
run prints "2 3 busy" list_small
run grep estoraje.prom.new synced
on a 'touch -d "8 days ago" ~/small/a-20000102* && estoraje-backup ~/small'
run prints "3 busy" list_small

step "etcd is down"
on b 'systemctl stop etcd'
eventually log_leads_to a "etcd is down"
fires EstorajeCannotUseEtcd
refuses a Repairs 1
has_printed '10.0.0.1:2379 runs, but has no quorum'
has_printed '10.0.0.2:2379 does not answer'
follow "b c" "etcd is down"
follow c "A node is down" "systemctl start"

NETWORK="The network is at fault"
step "$NETWORK"
on c "nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; }
    add rule ip cut in tcp dport 9000 drop; add rule ip cut in tcp sport 9000 drop'"
eventually has_logged c "cut off from this node"
refuses c "$NEEDS" start-stand-in s/NAME/a/
has_printed '^200 .*10.0.0.1:8000/_health'
run prints "cannot reach 10.0.0.3:9000" attempt a "$NETWORK" reach
on c 'nft delete table ip cut'
expect_all_keys "a b c"

step "Adding a machine, and removing it"
follow d Installing 2
refuses d "Adding a machine" join
has_printed 'set NAME'
prepare d
on d 'sed -i s/^NAME=d/NAME=b/ /etc/default/estoraje'
refuses d "Adding a machine" join
has_printed 'the name b is in use'
on d 'sed -i s/^NAME=b/NAME=d/ /etc/default/estoraje; ip link set eth0 down'
refuses d "Adding a machine" join
has_printed 'no node answers'
on d 'ip link set eth0 up'
start_load 10.0.0.2:8000
follow d "Adding a machine" join
expect_all_keys "a b c d"
follow a "Removing a machine"
eventually enter d '! systemctl is-active estoraje'
follow d "Removing a machine" 2
expect_all_keys "a b c"
stop_load

# The backup's chains need b, which plays a node that has been removed since.
step "Restoring a backup"
run prints 201 code -d value 10.0.0.1:8000/later
refuses a "Restoring a backup" restore "s|BACKUP|$backup|"
refuses a "Restoring a backup" 2
follow "a b c" "Restoring a backup" 1
follow a "Restoring a backup" restore "s|BACKUP|$backup|"
follow a "Restoring a backup" 2
follow "a c" "Restoring a backup" enable
eventually enter c 'estoraje-check | grep "node named b"'
refuses a "Removing a machine" 1 's/d$/b/'
has_printed 'a chain needs that node'
follow a "$NEEDS" start-stand-in s/NAME/b/
on a 'estoraje-check 60'
follow a "$NEEDS" stop-stand-in
follow a "Removing a machine" 1 's/d$/b/'
follow c "Restoring a backup" 3
expect_all_keys "a c"
follow b "Adding a machine" join
expect_all_keys "a b c"
run prints 404 code 10.0.0.1:8000/later

step "Stopping the cluster for an upgrade, and starting it without c"
WHOLE="Stopping and starting the cluster"
follow "a b c" "$WHOLE" "stop etcd"
follow "a b c" "$WHOLE" "stop estoraje"
follow "a b c" Upgrading install-service
follow "a b" "$WHOLE" start
eventually curl -fsS --fail-early '10.0.0.1:8000/key[1-300]'

step "Replacing that machine, with its member of etcd"
MEMBER="Replacing a member of etcd"
destroy c
follow c "$MEMBER" "member list"
id=$(grep ', c, ' command.log | cut -d , -f 1)
eventually attempt c "$MEMBER" "member remove" "s/ID/$id/"
eventually attempt c "$MEMBER" add-member
follow c "Replacing a machine" enable
refuses c "$MEMBER" add-member
expect_all_keys "a b c"

# Node b retires, so that the chains have only a and c when c is killed.
step "$NEEDS"
on b 'systemctl stop estoraje'
crash c estoraje
eventually log_leads_to a "$NEEDS"
fires EstorajeUnavailable
eventually sh -c 'curl -s 10.0.0.1:8080/_ready | grep "needs a replica"'
run prints 200 code 10.0.0.1:8080/_health
on a 'systemctl stop estoraje'
on "a b" 'systemctl start estoraje'
refuses a "$NEEDS" start-stand-in s/NAME/a/
refuses a Repairs 1
has_printed '^clients are NOT served'

# No node is ready, but c answers, because it runs and waits for a wrong etcd.
on c 'systemd-run --unit lost /usr/local/bin/estoraje -name c -host 10.0.0.3 \
    -peerPort 9002 -etcd http://127.0.0.1:1 -dataPath /var/lib/lost'
eventually curl -f 10.0.0.3:8000/_health
eventually enter a 'estoraje-check | grep "node c is Down"'
refuses a "$NEEDS" start-stand-in s/NAME/c/
has_printed '^200 .*10.0.0.3:8000/_health'
crash c lost
eventually attempt a "$NEEDS" start-stand-in s/NAME/c/
on a 'estoraje-check 60'
follow a "$NEEDS" stop-stand-in
run curl -fsS --fail-early '10.0.0.2:8000/key[1-300]'

step "A disk is full"
on c 'mount -t tmpfs -o size=8m none /var/lib/estoraje; systemctl start estoraje'
expect_all_keys "a b c"
on c 'head -c 7M /dev/zero >/var/lib/estoraje/junk'
eventually log_leads_to a "A disk is full"
fires EstorajeDiskFull
eventually enter a 'estoraje-check | grep "the disk of node c is full"'
follow c "A disk is full" 1
has_printed junk
eventually prints 507 code -d x 10.0.0.1:8000/more
on c 'systemctl stop estoraje; umount /var/lib/estoraje'
follow a "A disk is full" 2
has_printed 201

step "Emptying a node"
follow c "Emptying a node"
expect_all_keys "a b c"

# Damage the newest record of key1.
corrupt() {
    run curl -f -d "$2" 10.0.0.1:8000/key1
    on "$1" 'systemctl stop estoraje'
    log=$(enter c "cd /var/lib/estoraje; grep -l key1$2 *.log")
    on "$1" "sed -i s/key1$2/key1XXX/ /var/lib/estoraje/$log"
}

has_only_set_aside() {
    prints "node $1 has set aside a corrupt log" \
        enter a 'estoraje-check | tail -n +2 | cut -d ";" -f 1'
}

# The first corruption heals by itself. The second one finds the first file.
ONE="A log is corrupt"
step "$ONE"
corrupt c zero
on c 'systemctl start estoraje'
eventually log_leads_to c "$ONE"
eventually has_only_set_aside c
eventually has_alert "alertname='EstorajeLogCorrupt',alertstate='firing'"
corrupt c one
on c 'systemctl start estoraje'
eventually has_logged c 'exists already'
follow c "$ONE" 1 "s/07.log/$log/"
eventually has_only_set_aside c
follow c "$ONE" 2

# Node a stops first, so it retires, and will set its log aside.
ALL="All replicas of a log are corrupt"
step "$ALL"
corrupt "a b c" two
follow "c b a" "$ALL" damage "s/07.log/$log/"
has_printed '^[1-9][0-9]* bytes follow the damage in .*corrupt$'
on a "cp /var/lib/estoraje/*.corrupt $SHARED/$log"
on "a b c" "cp $SHARED/$log /root"
follow "a b c" "$ALL" 1 "s/07.log/$log/"
on "a b c" 'systemctl start estoraje'
eventually has_only_set_aside a
follow a "$ONE" 2
expect_all_keys "a b c"
run prints one curl -s 10.0.0.3:8000/key1

step "Losing two machines, rebuilding etcd, and putting the view back"
refuses a "Rebuilding etcd" empty-etcd
destroy "b c"
follow "a b c" "Rebuilding etcd" empty-etcd
follow "a b c" Installing 3
eventually log_leads_to a "Putting the view back"
follow a "Putting the view back" "admin view"
has_printed '^view [1-9]'
eventually attempt a "Putting the view back" put-view
follow "b c" "Putting the view back" enable
expect_all_keys "a b c"

# Node a retires and misses a write. Then b and c lose their disks.
LOST="A partition has lost all replicas"
step "$LOST"
on a 'systemctl stop estoraje'
eventually prints 204 code -d new 10.0.0.2:8000/key1
crash "b c" estoraje
on "b c" 'rm -r /var/lib/estoraje/*; systemctl start estoraje'
on a "cp /var/lib/estoraje/*.log $SHARED; systemctl start estoraje"
eventually log_leads_to b "$LOST"
on "b c" "mkdir /root/rescue; cp $SHARED/*.log /root/rescue"
follow "b c" "$LOST" fill-logs
on "b c" 'systemctl start estoraje'
follow b "$LOST"
expect_all_keys "a b c"
run prints one curl -s 10.0.0.3:8000/key1

# A standalone node stands for the new cluster.
step "Moving to another data format"
on d 'systemd-run --unit new /usr/local/bin/estoraje -host 10.0.0.4 \
    -dataPath /var/lib/new'
run curl -f -d odd -H 'TTL: 900' -H 'Content-Type: a/b; c' 10.0.0.1:8000/%3F%20/
eventually curl -f 10.0.0.4:8000/_ready
follow d Upgrading copy-keys 's/OLD/10.0.0.1/; s/NEW/10.0.0.4/'
run curl -fsS --fail-early '10.0.0.4:8000/key[1-300]'
curl -s -w ' %{content_type} %header{ttl}' 10.0.0.4:8000/%3F%20/ >copied
run grep -x 'odd a/b; c [89][0-9][0-9]' copied

# No disk is slow here, so promtool gets the values that such a node reports.
step "The alert for a slow disk"
on a "curl -fsS 10.0.0.1:8000/_metrics | grep '^estoraje_disk_slow 0'"
expect_firing 1 EstorajeDiskSlow 5m '{series: estoraje_disk_slow, values: 0 1 0 1 0 1 0}'

# ---- What is left.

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

# Blocks of plain text, such as pictures, have no commands.
step "No block of either text has been left out"
awk '/^ *```/ && (is_code = !is_code) && ++count && !/text/ { print title, count }
    !is_code && sub(/^#+ /, "") { title = $0; count = 0 }
' README.md .ops/README.md >blocks
[ ! -e missing ] || fail "the texts have no such commands: $(cat missing)"
run prints "" grep -vxFf used blocks

step "The commands of both texts work as they are written."
