#!/bin/sh
# make test-restore: Restore, and undo that, with estoraje-restore.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS=haproxy
. test/support/commands.sh

# set_keys KEY=VALUE...: The store has only those afterwards.
set_keys() { delete_keys && store "$@"; }
list_pairs() { curl -s "$node/?list" | while read -r key; do echo "$key=$(curl -s "$node/$key")"; done | xargs; }
has_keys() { run prints "$*" list_pairs; }
back_up() { run curl -f -o /run/backup $node/_export; }

# restores CHANGES ARGUMENT...: It succeeds, and names those changes. Set $undo.
restores() {
    changes=$1
    shift
    succeeds estoraje-restore "$@"
    undo=$(sed -n 's/^  \(.* -undo \)/\1/p' /run/said)
    run sh -c "cat /run/said && grep 'add $changes\.\$' /run/said"
}

set_keys app/a=1 app/b=1 other=1
back_up
DEPLOYED='app/b=2 app/c=2 later=2 other=2'
# shellcheck disable=SC2086 # This is a list.
deploy() { set_keys $DEPLOYED; }

step "The command line"
run sh -c 'estoraje-restore -help | grep Usage'
is_refused 2 'give a FILE' estoraje-restore /run/backup
is_refused 2 'one FILE' estoraje-restore /run/backup $node $node
is_refused 2 'unknown option -ume' estoraje-restore -ume:secret /run/backup $node
is_refused 2 'FILE before' estoraje-restore me:secret@$node /run/backup
is_refused 2 '%2F' estoraje-restore /run/backup me:secret/b@$node
is_refused 2 'must begin with https://' estoraje-restore /run/backup me:secret@$node
is_refused 2 'use -prefix' estoraje-restore /run/backup "$node/?prefix=app/"
is_refused 2 'needs a -prefix' estoraje-restore -exact /run/backup $node
is_refused 2 'not empty' estoraje-restore -exact -prefix '' /run/backup $node
is_refused 2 'needs a prefix' estoraje-restore -prefix -exact /run/backup $node
is_refused 2 'only once' estoraje-restore -prefix a -prefix=b /run/backup $node
is_refused 2 'only one of' estoraje-restore -exact -missing -prefix a /run/backup $node
is_refused 2 'intact file' estoraje-restore -exact -damaged -prefix a /run/backup $node

step "A dry run changes nothing"
deploy
before=$(snapshot)
restores '1 keys, overwrite 1 and delete 1' -dry-run -exact -prefix app/ /run/backup $node
run grep 'would delete app/c$' /run/said
run prints "$before" snapshot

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
is_refused 1 'no key that begins with /app/' estoraje-restore -prefix /app/ /run/backup $node
is_refused 1 'no key that begins with apq' estoraje-restore -exact -prefix apq /run/backup $node
is_refused 1 'not a file' estoraje-restore /run/missing $node
is_refused 1 'not an export' estoraje-restore -damaged /run/bin/estoraje-restore $node
is_refused 1 'not a directory that a restore' estoraje-restore -undo /run/backup $node
is_refused 1 'localhost:1.*onnect' estoraje-restore /run/backup http://me:secret@localhost:1
run curl -f -T /run/backup $node/stored/_export
is_refused 1 'leads to a key' estoraje-restore /run/backup $node/stored

step "A damaged file is refused whole, unless its intact records are asked for"
deploy
sed s/^two$/tw0/ /run/backup >/run/flipped
head -c -1 /run/backup >/run/cut
for file in flipped cut; do is_refused 1 'damaged or cut off' estoraje-restore -prefix other /run/$file $node; done
restores '1 keys, overwrite 1 and delete 0' -damaged /run/flipped $node
has_keys 'app/a=one app/b=2 app/c=2 later=2 other=three'

step "Nothing is written unless the present keys are safe"
deploy
before '*:8000/_export*' '$real "$@" && truncate -s -1 /run/it*/partial-*/export; exit'
is_refused 1 'cannot verify' estoraje-restore /run/backup $node
mend curl
wrap sync '[ "$1" != -d ] || { echo cannot sync >&2; exit 1; }'
is_refused 1 'cannot sync' estoraje-restore /run/backup $node
mend sync

step "A key that is not in the export is not deleted"
before '*:8000/_export*' '$real "$@" && $real -s -d 3 localhost:8000/app/d; exit'
restores '1 keys, overwrite 1 and delete 1' -exact -prefix app/ /run/backup $node
has_keys 'app/a=one app/b=two app/d=3 later=2 other=2'

step "A restore that fails halfway says so, and can be undone, although curl has exited with 0"
deploy
wrap curl 'case $sent in *DELETE*) exit 0 ;; esac'
fails 1 '^the restore is unfinished' estoraje-restore -exact -prefix app/ /run/backup $node
mend curl
run sh -c "$(sed -n 's/^  //p' /run/said)"
has_keys "$DEPLOYED"

step "The deletes do not wait for the import, which may need their room"
before '*:8000/_import*' 'exit 1'
fails 1 unfinished estoraje-restore -exact -prefix app/ /run/backup $node
mend curl
has_keys 'app/b=2 later=2 other=2'

step "Requests that get 503 or 504 are repeated"
deploy
start_proxy 'http-response return status 504 if { var(proc.count),mod(2) eq 1 }'
restores '1 keys, overwrite 1 and delete 1' -exact -prefix app/ /run/backup $proxy
has_keys 'app/a=one app/b=two later=2 other=2'
stop_proxy

# The store's own copy of the key "clock" tells us when the one in the backup has expired.
step "An exact restore deletes a key that expires in the backup after it has made its plan"
deletes_expired() {
    set_keys app/kept=good
    run curl -f -H "TTL: $1" -d good "$node/{app/brief,clock}"
    back_up
    store app/brief=bad app/kept=bad
    before '*:8000/_import*' "while \$real -sfo /dev/null $node/clock; do sleep 0.2; done"
    succeeds estoraje-restore -exact -prefix app/ /run/backup $node
    mend curl
    has_keys app/kept=good
    grep -q 'overwrite 2' /run/said
}

# On a busy machine, the key may expire before the plan.
deletes_expired 2 || deletes_expired 20 || fail 'the key has always expired too early'

step "-missing takes exactly its records, whatever the values have, and deletes no key of a scratch node"
set_keys "a!'=1" c=1 d=1
back_up
head -c 100000 /dev/urandom | cat /run/backup - >/run/nested
run curl -fZ -T /run/nested "$node/{b,e}" -: -f -d 1 "$node/key[1-4200]"
back_up
run curl -fZ -X DELETE "$node/{a!',b}" "$node/key[1-4200:2]"
store c=2 e=2
wrap curl :
restores '2102 keys, overwrite 0 and delete 0' -missing /run/backup $node
run sh -c '! grep DELETE /run/calls'
mend curl
run sh -c "curl -s $node/b | cmp - /run/nested"
run prints 122 curl -s "$node/{a!',c,e}"
run prints 4200 sh -c "curl -s '$node/key[1-4200]' | wc -c"
run curl -fZ -X DELETE "$node/key[1-4200]"

step "Only this user can reach the scratch nodes, which work in a TMPDIR with a long name"
TMPDIR=$TMPDIR/$(printf %0200d 0) && mkdir "$TMPDIR"
before '*localhost/_import*' 'stat -c %a . >/run/seen; grep -c " 0A " /proc/net/tcp >>/run/seen'
succeeds estoraje-restore -dry-run /run/backup $node
run prints '700 1' xargs </run/seen
mend curl
rmdir "$TMPDIR" && TMPDIR=${TMPDIR%/*}

step "A tree comes back with its list, and one that the backup has caught halfway is named"
set_keys
mkdir -p tree/sub && echo 1 >tree/a && echo 2 >tree/sub/b
for key in whole half; do run estoraje-files put tree $node/$key; done
delete_keys half/sub/b
back_up
set_keys
restores '4 keys, overwrite 0 and delete 0' -exact -prefix whole/ /run/backup $node
run sh -c '! grep unfinished /run/said'
run estoraje-files get $node/whole copy
for prefix in h half/ half/a; do
    succeeds estoraje-restore -prefix $prefix /run/backup $node
    run prints 1 grep -c "^The tree http://$node/half is unfinished" /run/said
done
run estoraje-files put tree $node/half
run estoraje-files get $node/half mended

step "If the prefix leaves out the list of an old tree, the command for that list is printed"
set_keys
put_old_tree tree old
back_up
set_keys
restores '2 keys, overwrite 0 and delete 0' -exact -prefix old/ /run/backup $node
run sh -c "$(sed -n 's/^  \(.* -prefix old.sha256 \)/\1/p' /run/said)"
run estoraje-files get $node/old old-copy

step "All steps have passed"
