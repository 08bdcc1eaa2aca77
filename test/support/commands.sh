# shellcheck shell=sh disable=SC2016 # Quoted commands are expanded where they run.
# Make a sandbox for the tests of estoraje-files and estoraje-restore. It has the commands, which are
# built with sanitizers, a standalone node at $node, an empty TMPDIR, and an empty working directory.
. test/support/sandbox.sh

node=localhost:8000
run cp estoraje "$built"/commands/estoraje-* /run/bin
export "${disturbed?}" ASAN_OPTIONS=exitcode=99:verify_asan_link_order=0 UBSAN_OPTIONS=exitcode=99
estoraje -sync second -dataPath /run/data 2>/dev/null &
eventually curl -f $node/_health
mkdir "/run/it's here" /run/temporary && cd "/run/it's here" || exit 1
export TMPDIR=/run/temporary
step "With $(curl --version | cut -d ' ' -f 1,2 | head -n 1)"

# ---- The store.

# list_keys [PREFIX]
list_keys() { curl -s "$node/?list&prefix=${1-}" | sed 's,%2F,/,g'; }

# delete_keys [PREFIX]
delete_keys() { list_keys "$@" | sed "s,^,$node/," | xargs -r curl -sgZ --no-progress-meter --path-as-is -X DELETE; }

# store KEY=VALUE...
store() { for pair; do run curl -fg --path-as-is -d "${pair#*=}" "$node/${pair%%=*}"; done; }

# Print a sum of all keys with their versions, and of the names, sizes and times of all local files.
snapshot() {
    list_keys | sed "s,^,$node/," | xargs -r curl -sgI --path-as-is | grep -a ^ETag | cksum
    find . -mindepth 1 -printf '%p %s %T@\n' | sort | cksum
}

# ---- Running a command.

# Print the processes of curl and of the janitor. One that has got SIGTERM, which is the bit 0x4000,
# may have to wait for a processor in order to die.
list_survivors() {
    grep -lsaE 'config.-.$|UNFINISHE[D]' /proc/[0-9]*/cmdline | sed 's/cmdline$/status/' |
        xargs -r grep -slE '^ShdPnd:.*[^4-7c-f]...$'
}

# The command has left no file of its own, and no process.
has_left_nothing() {
    prints '' ls -A "$TMPDIR" && prints '' find . -name 'partial-*' -o -name '.estoraje-*' && prints '' list_survivors
}

# succeeds COMMAND...: What it prints is then in /run/said.
succeeds() {
    run "$@"
    cp /run/output /run/said
    run has_left_nothing
}

# fails CODE REASON COMMAND...: Its only error has that reason, and it shows no password.
fails() {
    expected=$1 reason=$2
    shift 2
    "$@" >/run/said 2>/run/reason
    run prints "$expected" echo $?
    sed -i '/^trying again/d' /run/reason
    run sh -c 'cat /run/reason && [ $(wc -l </run/reason) = 1 ] && grep -ae "$0" /run/reason' "$reason"
    run sh -c '! grep secret /run/said /run/reason'
    run has_left_nothing
}

# is_refused CODE REASON COMMAND...: It also changes no key and no file.
is_refused() {
    before=$(snapshot)
    fails "$@"
    run prints "$before" snapshot
}

# ---- Faults.

# wrap_curl COMMANDS: From now on, curl runs those commands first. $asked then has a line
# "METHOD KEY" for each of its requests, and `send` makes them. The real curl is $real. /run/calls
# collects those lines, with "curl" before each batch.
wrap_curl() {
    mend_curl
    cat >/run/wrapper <<END
#!/bin/sh
real=$(command -v curl)
[ "\$*" = '-q --config -' ] || exec \$real "\$@"
config=\$(cat)
send() { printf '%s\n' "\$config" | \$real -q --config -; }
asked=\$(printf '%s\n' "\$config" | awk '/^globoff/ { method = "GET" } /^head\$/ { method = "HEAD" }
    /^request/ { method = \$3 } /^url/ { sub("^url = .https?://[^/]*/", ""); sub(".\$", ""); print method, \$0 }')
asks() { printf '%s\n' "\$asked" | grep -qE "\$1"; }
printf 'curl\n%s\n' "\$asked" >>/run/calls
$1
send
END
    chmod +x /run/wrapper && mv /run/wrapper /run/bin/curl && : >/run/calls
}
mend_curl() { rm -f /run/bin/curl && hash -r; }

# before PATTERN COMMANDS: The first curl with a request that matches runs those commands before it begins.
before() {
    rm -rf /run/once
    wrap_curl "if asks '$1' && mkdir /run/once 2>/dev/null; then $2
    fi"
}

# Delete the locks that commands have left, as ten minutes would.
expire_locks() { list_keys | grep //lock- | sed "s,^,$node/," | xargs -r curl -sg --path-as-is -X DELETE; }

# start_proxy RULES: Put HAProxy with those rules before the node, at $proxy. The variable
# proc.count numbers the requests. Commands then do not wait between their tries.
proxy=localhost:8001
start_proxy() {
    stop_proxy
    cat >/run/haproxy.cfg <<END
global
    nbthread 1
    maxconn 200
    set-var proc.count int(0)
listen store
    mode http
    timeout client 70s
    timeout connect 70s
    timeout server 70s
    bind :8001
    http-request return status 200 if { path /_health }
    http-request set-var(proc.count) var(proc.count),add(1)
    $1
    server node 127.0.0.1:8000
END
    haproxy -f /run/haproxy.cfg >/run/haproxy.log 2>&1 &
    haproxy=$!
    eventually curl -f $proxy/_health
    export PAUSES=none
}
stop_proxy() {
    unset PAUSES
    [ -z "${haproxy-}" ] || { kill -KILL "$haproxy" && wait "$haproxy" 2>/dev/null; }
    haproxy=''
}

# ---- The layouts of 6.1 and 6.2.

# put_old_file FILE KEY
put_old_file() {
    sum=$(sha256sum <"$1" | cut -c 1-64)
    mkdir /run/pieces && split -b 16M -d -a 4 "$1" /run/pieces/
    for piece in /run/pieces/*; do run curl -f -T "$piece" "$node/$2/$sum/"; done
    store "$2/checksum=$sum ${piece##*/}"
    rm -r /run/pieces
}

# put_old_tree DIRECTORY KEY: Its names need no escapes.
put_old_tree() {
    for name in $(cd "$1" && find . -type f -printf '%P\n'); do
        if [ "$(stat -c %s "$1/$name")" -gt 16777216 ]; then
            put_old_file "$1/$name" "$2/$name"
        else
            run curl -f -T "$1/$name" "$node/$2/$name"
        fi
    done
    (cd "$1" && find . -type f -exec sha256sum -z {} +) >/run/sums
    run curl -f -T /run/sums "$node/$2.sha256"
}

# describe DIRECTORY: Print all that a tree keeps.
describe() {
    (cd "$1" && find . -printf '%p %M %l\n' && find . -type f -exec cksum {} +) | sort
}
is_same_tree() { describe "$1" >/run/described && describe "$2" | diff -a /run/described -; }

# ---- estoraje-files.

here=$PWD
export here node
put() { estoraje-files put "$1" "$node/$2"; }
get() { estoraje-files get "$node/$1" "$2"; }
remove() { estoraje-files rm "$node/$1"; }
count_keys() { list_keys "$1" | wc -l; }
has_only() { run prints "$1" sh -c "curl -s '$node/?list' | xargs"; }

# listed KEY: Print what ls does, without the times and the host.
listed() { estoraje-files ls "$node/$1" | cut -f 2- | sed "s,http://$node/,," | xargs; }

# fetches KEY PATH: get gives a copy of that tree or file.
fetches() {
    succeeds get "$1" fetched
    if [ -d "$2" ]; then run is_same_tree "$2" fetched; else run cmp "$2" fetched; fi
    rm -r fetched
}

# begin DESCRIPTION: Most steps begin with an empty store.
begin() {
    step "$1"
    mend_curl
    stop_proxy
    delete_keys ''
}

# Create two large files, a small one, and two trees.
create_samples() {
    head -c 16777217 /dev/urandom >large
    head -c 16777217 /dev/urandom >larger
    echo small >small
    mkdir -p one/sub two && echo 1 >one/a && echo 1 >one/sub/b && echo 2 >two/a
}
