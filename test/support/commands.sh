# shellcheck shell=sh disable=SC2016 # Quoted commands are expanded where they run.
# Make a sandbox for the tests of estoraje-files and estoraje-restore. It has the installed
# commands, a standalone node at $node, an empty TMPDIR, and an empty working directory.
. test/support/sandbox.sh

node=localhost:8000
run make install PREFIX=/run
estoraje -sync second -dataPath /run/data 2>/dev/null &
eventually curl -f $node/_health
mkdir "/run/it's here" /run/temporary && cd "/run/it's here" || exit 1
export TMPDIR=/run/temporary
step "With $(curl --version | cut -d ' ' -f 1,2 | head -n 1), and $(sort --version | head -n 1)"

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

# Print the processes of a worker that could still do something. On a busy machine, one that has got
# SIGKILL or SIGUSR1, which are the bits 0x300, may have to wait for a processor in order to die.
list_survivors() {
    find /proc -maxdepth 2 -name cwd -lname "$TMPDIR/*" -printf '%h/status\n' 2>/dev/null |
        xargs -r grep -sL '^ShdPnd:.*[1-3]..$'
}

# The command has left no file of its own, and no process.
has_left_nothing() {
    prints '' ls -A "$TMPDIR" && prints '' find . -maxdepth 1 -name 'partial-*' && prints '' list_survivors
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

# wrap PROGRAM COMMANDS: From now on, the program runs those commands first. They find the real one
# in $real. For curl, $sent has its arguments and its configuration. /run/calls collects those.
wrap() {
    mend "$1"
    cat >/run/wrapper <<END
#!/bin/sh
real=$(command -v "$1") sent=\$*
case \$sent in *'--config config') sent="\$sent \$(cat config)" ;; esac
printf '%s\n' "\$sent" >>/run/calls
$2
exec \$real "\$@"
END
    chmod +x /run/wrapper && mv /run/wrapper "/run/bin/$1" && : >/run/calls
}
mend() { rm -f "/run/bin/$1" && hash -r; }

# before PATTERN COMMANDS: The first curl whose $sent matches runs those commands before it begins.
before() {
    rm -rf /run/once
    wrap curl "case \$sent in $1) if mkdir /run/once 2>/dev/null; then $2
    fi ;; esac"
}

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
    wrap sleep 'exit 0'
}
stop_proxy() {
    mend sleep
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
