#!/bin/sh
# make test-restore: Restore, and undo that, with estoraje-restore.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
. test/support/sandbox.sh

node=localhost:8000
./estoraje -dataPath /run/data 2>/dev/null &
eventually curl -f $node/_health
cp estoraje .ops/estoraje-restore /run/bin
mkdir "/run/it's here" /run/temporary && cd "/run/it's here" || exit 1
export TMPDIR=/run/temporary

# set_keys KEY=VALUE...: The store has only those afterwards.
set_keys() {
    curl -s "$node/?list" | sed "s,^,$node/," | xargs -r curl -s --path-as-is -X DELETE
    for pair; do run curl -f -d "${pair#*=}" "$node/${pair%%=*}"; done
}
list_keys() { curl -s "$node/?list" | while read -r key; do echo "$key=$(curl -s "$node/$key")"; done | xargs; }
has_keys() { run prints "$*" list_keys; }
back_up() { run curl -f -o /run/backup $node/_export; }

count_nodes() { grep -lx estoraje /proc/[0-9]*/comm | wc -l; }
has_left_nothing() { prints 1 count_nodes && prints '' ls -A $TMPDIR && prints '' find . -name 'partial-*'; }

# restores CHANGES ARGUMENT...: It succeeds, and names those changes. Set $undo.
restores() {
    changes=$1
    shift
    run estoraje-restore "$@"
    cp /run/output /run/said
    undo=$(sed -n 's/^  //p' /run/said)
    run sh -c "cat /run/said && grep 'add $changes\.\$' /run/said"
    run has_left_nothing
}

# is_refused CODE REASON ARGUMENT...: It changes no key and no file, and shows no password.
is_refused() {
    code=$1 reason=$2 before=$(curl -s $node/_export | cksum && ls)
    shift 2
    estoraje-restore "$@" >/run/reason 2>&1
    run prints "$code" echo $?
    run sh -c 'cat /run/reason && tail -n 1 /run/reason | grep -e "$0" && ! grep secret /run/reason' "$reason"
    run prints "$before" sh -c "curl -s $node/_export | cksum && ls"
    run has_left_nothing
}

# wrap_curl COMMANDS: From now on, curl runs those first. They find the real one in $curl.
wrap_curl() {
    printf '#!/bin/sh\ncurl=%s\n%s\nexec $curl "$@"\n' "$(command -v curl)" "$1" >/run/curl
    chmod +x /run/curl && mv /run/curl /run/bin
}
mend_curl() { rm /run/bin/curl && hash -r; }

set_keys app/a=1 app/b=1 other=1
back_up
DEPLOYED='app/b=2 app/c=2 later=2 other=2'
# shellcheck disable=SC2086 # This is a list.
deploy() { set_keys $DEPLOYED; }

step "The command line, with $(curl --version | cut -d ' ' -f 1,2 | head -n 1)"
run sh -c 'estoraje-restore -help | grep Usage'
is_refused 2 'give a FILE' /run/backup
is_refused 2 'one FILE' /run/backup $node $node
is_refused 2 'unknown option -ume' -ume:secret /run/backup $node
is_refused 2 'FILE before' me:secret@$node /run/backup
is_refused 2 '%2F' /run/backup me:secret/b@$node
is_refused 2 'use -prefix' /run/backup "$node/?prefix=app/"
is_refused 2 'needs a -prefix' -exact /run/backup $node
is_refused 2 'not empty' -exact -prefix '' /run/backup $node
is_refused 2 'needs a prefix' -prefix -exact /run/backup $node
is_refused 2 'only once' -prefix a -prefix=b /run/backup $node
is_refused 2 'only one of' -exact -missing -prefix a /run/backup $node
is_refused 2 'intact file' -exact -damaged -prefix a /run/backup $node

step "A dry run changes nothing"
deploy
is_refused 0 'would delete app/c$' -dry-run -exact -prefix app/ /run/backup $node
run grep 'would add 1 keys, overwrite 1 and delete 1' /run/reason

# try CHANGES KEYS OPTION...: After the deployment, restore so, and undo that.
try() {
    deploy
    changes=$1 keys=$2
    shift 2
    restores "$changes" "$@" /run/backup $node
    run grep 'Keep all writers away' /run/said
    has_keys "$keys"
    run sh -c "$undo"
    has_keys "$DEPLOYED"
}

step "All keys, a prefix, the missing keys and a prefix exactly, each with its undo"
try '1 keys, overwrite 2 and delete 0' 'app/a=1 app/b=1 app/c=2 later=2 other=1'
try '1 keys, overwrite 1 and delete 0' 'app/a=1 app/b=1 app/c=2 later=2 other=2' -prefix app/
try '1 keys, overwrite 0 and delete 0' 'app/a=1 app/b=2 app/c=2 later=2 other=2' --missing
try '1 keys, overwrite 1 and delete 1' 'app/a=1 app/b=1 later=2 other=2' --prefix=app/ -exact
run prints '' find . -mindepth 1 -perm /077

step "An undo works if the export is empty, and leaves the keys that the restore has not changed"
set_keys
restores '3 keys, overwrite 0 and delete 0' /run/backup $node
run curl -f -d 3 $node/app/newer
run sh -c "$undo"
has_keys app/newer=3

step "Odd keys and prefixes keep their values, types and expiries, and an expired key stays away"
odd='a%20%26b%2B%23%0A'
set_keys "$odd%2F..=1" "$odd%5B1-2%5D=1" a=1
run curl -f -H 'Content-Type: text/x' -H 'TTL: 9000' -d 1 "$node/${odd}t" -: -f -H 'TTL: 1' -d 1 "$node/${odd}z"
back_up
sleep 2
set_keys "$odd%22%5C%FF=2" a=2
restores '3 keys, overwrite 0 and delete 1' -exact -prefix 'a &b+#
' /run/backup $node
has_keys "a=2 $odd%5B1-2%5D=1 $odd%2F..=1 ${odd}t=1"
run prints 2 sh -c "curl -sI '$node/${odd}t' | grep -cE '^(TTL: 8|Content-Type: text/x)'"
run sh -c "$undo"
has_keys "a=2 $odd%22%5C%FF=2"

step "A key of only dots can be deleted, although curl would resolve those"
set_keys .a=1
back_up
run curl -f --path-as-is -d 2 $node/..
restores '0 keys, overwrite 1 and delete 1' -exact -prefix . /run/backup $node
has_keys .a=1
run sh -c '! grep DL% /run/said'

step "It fails if no key matches, or if the file or the store is not there"
set_keys app/a=one app/b=two other=three
back_up
deploy
is_refused 1 'no key that begins with /app/' -prefix /app/ /run/backup $node
is_refused 1 'no key that begins with apq' -exact -prefix apq /run/backup $node
is_refused 1 'not a file' /run/missing $node
is_refused 1 'not an export' -damaged /run/bin/estoraje-restore $node
is_refused 1 'not a directory that a restore' -undo /run/backup $node
is_refused 1 'localhost:1 gives no export' /run/backup me:secret@localhost:1
run curl -f -T /run/backup $node/stored/_export
is_refused 1 'leads to a key' /run/backup $node/stored

step "A damaged file is refused whole, unless its intact records are asked for"
deploy
sed s/^two$/tw0/ /run/backup >/run/flipped
head -c -1 /run/backup >/run/cut
for file in flipped cut; do is_refused 1 'damaged or cut off' -prefix other /run/$file $node; done
restores '1 keys, overwrite 1 and delete 0' -damaged /run/flipped $node
has_keys 'app/a=one app/b=2 app/c=2 later=2 other=three'

step "Nothing is written unless the present keys are safe"
deploy
wrap_curl 'case "$*" in *:8000/_export) $curl "$@" && truncate -s -1 partial-*/export; exit ;; esac'
is_refused 1 'cannot verify' /run/backup $node
mend_curl
printf '#!/bin/sh\necho cannot sync >&2; exit 1' >/run/bin/sync && chmod +x /run/bin/sync
is_refused 1 'cannot sync' /run/backup $node
rm /run/bin/sync

step "A key that is not in the export is not deleted"
wrap_curl 'case "$*" in *:8000/_export) $curl "$@" && $curl -s -d 3 localhost:8000/app/d; exit ;; esac'
restores '1 keys, overwrite 1 and delete 1' -exact -prefix app/ /run/backup $node
mend_curl
has_keys 'app/a=one app/b=two app/d=3 later=2 other=2'

step "A restore that fails halfway says so, and can be undone"
deploy
wrap_curl 'case "$*" in *DELETE*) exit 0 ;; esac'
estoraje-restore -exact -prefix app/ /run/backup $node >/run/said 2>&1
run prints 1 echo $?
run grep '^the restore is unfinished' /run/said
mend_curl
run sh -c "$(sed -n 's/^  //p' /run/said)"
has_keys "$DEPLOYED"

step "The deletes do not wait for the import, which may need their room"
deploy
wrap_curl 'case "$*" in *:8000/_import) exit 7 ;; esac'
estoraje-restore -exact -prefix app/ /run/backup $node >/dev/null 2>&1
mend_curl
has_keys 'app/b=2 later=2 other=2'

# This od chooses the port of the store first, and then free ones.
step "A scratch node whose port is taken takes another"
./../bin/estoraje -port 10000 -dataPath /run/bystander 2>/dev/null &
eventually curl -f localhost:10000/_ready
printf '#!/bin/sh\necho >>/run/draws; echo $(($(wc -l </run/draws) - 1))' >/run/bin/od && chmod +x /run/bin/od
run estoraje-restore -dry-run /run/backup $node
run prints 3 wc -l </run/draws
run prints '' curl -s 'localhost:10000/?list'
rm /run/bin/od
kill $! && wait $!

step "The scratch nodes are gone after a signal, even SIGKILL"
wrap_curl 'case "$*" in *:8000/_export) touch /run/hangs; exec sleep 60 ;; esac'
for signal in TERM KILL; do
    rm -f /run/hangs
    estoraje-restore -dry-run /run/backup $node 2>/dev/null &
    eventually test -e /run/hangs
    kill -s $signal $! && wait $! 2>/dev/null
    eventually has_left_nothing
done
mend_curl

step "All steps have passed"
