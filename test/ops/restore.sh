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
is_refused 2 'only once' estoraje-restore -prefix a -key b /run/backup $node
is_refused 2 'not empty' estoraje-restore -key= /run/backup $node
is_refused 2 'needs a -prefix' estoraje-restore -exact -key a /run/backup $node
is_refused 2 'intact file' estoraje-restore -exact -damaged -prefix a /run/backup $node

step "A dry run changes nothing"
deploy
before=$(snapshot)
restores '1 keys, overwrite 1 and delete 1' -dry-run -exact -prefix app/ /run/backup $node
run prints 'add app/a change app/b delete app/c' sh -c "sed -n 's/^It would //p' /run/said | xargs"
run prints "$before" snapshot

step "It names every key that would change, and none that has its value already"
store app/a=1
run curl -f -d 2 "$node/app/new[1-20]"
restores '0 keys, overwrite 2 and delete 21' -dry-run -exact -prefix app/ /run/backup $node
run prints 22 grep -c '^It would' /run/said
run sh -c '! grep app/a /run/said'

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

step "-key restores exactly one key"
set_keys cfg/api=1 cfg/api-gateway=1
back_up
store cfg/api=2 cfg/api-gateway=2 cfg/api2=2
restores '0 keys, overwrite 1 and delete 0' -key cfg/api /run/backup $node
has_keys cfg/api=1 cfg/api-gateway=2 cfg/api2=2
run sh -c "$undo"
has_keys cfg/api=2 cfg/api-gateway=2 cfg/api2=2
is_refused 1 'has no key cfg/ap;' estoraje-restore -key cfg/ap /run/backup $node
set_keys app/a=1 app/b=1 other=1
back_up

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
before 'GET _export' 'send && sed -i s/^2$/3/ /run/it*/partial-*/export; exit'
is_refused 1 'cannot verify' estoraje-restore /run/backup $node
mend_curl
for kind in file directory; do
    is_refused 1 'cannot sync' env FAILING_SYNC=$kind estoraje-restore /run/backup $node
done

step "A backup that changes after its check is not imported"
cp /run/backup /run/changing
before 'GET _export' 'sed s/^two$/tw0/ /run/backup >/run/changing'
fails 1 'changing has changed meanwhile' estoraje-restore /run/changing $node
mend_curl
has_keys "$DEPLOYED"

step "An import that has skipped keys is no success"
start_proxy 'http-request return status 200 content-type text/plain hdr Date "%[date,http_date]" string "imported 2 keys" if METH_PUT'
fails 1 'unfinished.*has skipped' estoraje-restore /run/backup $proxy
stop_proxy

step "Only the store's clock decides which keys are alive"
set_keys
run curl -f -H 'TTL: 1000' -d 1 "$node/ttl/{a,b}"
back_up
run curl -f -H 'TTL: 1000' -d 2 "$node/ttl/{b,c}" -: -f -X DELETE $node/ttl/a
for shift in 9000 -9000; do
    CLOCK_SHIFT=$shift restores '1 keys, overwrite 1 and delete 1' -exact -prefix ttl/ /run/backup $node
    has_keys ttl/a=1 ttl/b=1
    CLOCK_SHIFT=$shift run sh -c "$undo"
    has_keys ttl/b=2 ttl/c=2
done
set_keys app/a=one app/b=two other=three
back_up

step "A key that is not in the export is not deleted"
deploy
before 'GET _export' 'send && $real -s -d 3 localhost:8000/app/d; exit'
restores '1 keys, overwrite 1 and delete 1' -exact -prefix app/ /run/backup $node
has_keys 'app/a=one app/b=two app/d=3 later=2 other=2'

step "A restore that fails halfway says so, and can be undone, although curl has exited with 0"
deploy
wrap_curl '! asks DELETE || exit 0'
fails 1 '^the restore is unfinished' estoraje-restore -exact -prefix app/ /run/backup $node
mend_curl
run sh -c "$(sed -n 's/^  //p' /run/said)"
has_keys "$DEPLOYED"

step "The deletes do not wait for the import, which may need their room"
before 'PUT _import' 'exit 1'
fails 1 unfinished estoraje-restore -exact -prefix app/ /run/backup $node
mend_curl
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
    before 'PUT _import' "while \$real -sfo /dev/null $node/clock; do sleep 0.2; done"
    succeeds estoraje-restore -exact -prefix app/ /run/backup $node
    mend_curl
    has_keys app/kept=good
    grep -q 'overwrite 2' /run/said
}

# On a busy machine, the key may expire before the plan.
deletes_expired 2 || deletes_expired 20 || fail 'the key has always expired too early'

step "-missing takes exactly its records, whatever the values have"
set_keys "a!'=1" c=1 d=1
back_up
head -c 100000 /dev/urandom | cat /run/backup - >/run/nested
run curl -fZ -T /run/nested "$node/{b,e}" -: -f -d 1 "$node/key[1-4200]"
back_up
run curl -fZ -X DELETE "$node/{a!',b}" "$node/key[1-4200:2]"
store c=2 e=2
wrap_curl :
restores '2102 keys, overwrite 0 and delete 0' -missing /run/backup $node
run sh -c '! grep DELETE /run/calls'
mend_curl
run sh -c "curl -s $node/b | cmp - /run/nested"
run prints 122 curl -s "$node/{a!',c,e}"
run prints 4200 sh -c "curl -s '$node/key[1-4200]' | wc -c"
run curl -fZ -X DELETE "$node/key[1-4200]"

step "A large restore goes in parts, and needs little room in TMPDIR"
create_samples
head -c 16M large >largest
set_keys
run curl -f -T largest "$node/large[1-7]"
back_up
set_keys
run mount -t tmpfs -o size=50m none "$TMPDIR"
restores '7 keys, overwrite 0 and delete 0' /run/backup $node
run umount "$TMPDIR"
run sh -c "curl -s $node/large7 | cmp - largest"

step "Only this user can reach what a dry run has exported"
before 'GET _export' 'stat -c %a "$TMPDIR"/* >/run/seen'
succeeds estoraje-restore -dry-run -prefix large1 /run/backup $node
run prints 700 cat /run/seen
mend_curl

step "A tree comes back with its list, and ls names one that the backup has caught halfway"
set_keys
for key in whole half; do run put one $key; done
put_old_tree one old
delete_keys half/sub/b
back_up
set_keys
for key in whole whole/; do is_refused 1 'use -prefix whole/$' estoraje-restore -key $key /run/backup $node; done
restores '4 keys, overwrite 0 and delete 0' -exact -prefix whole/ /run/backup $node
fetches whole one
succeeds estoraje-restore -prefix half/ /run/backup $node
run prints '4 tree unfinished half' listed half
run put one half
fetches half one
succeeds estoraje-restore -prefix old/ /run/backup $node
succeeds estoraje-restore -key old.sha256 /run/backup $node
fetches old one

step "A file that has crossed 16 MiB since its backup comes back, unless only missing keys should"
# crosses FIRST SECOND: The backup has the first, and the store has the second.
crosses() { set_keys && run put "$1" image && back_up && run put "$2" image; }
for pair in 'large small' 'small large'; do
    old=${pair% *} new=${pair#* }
    crosses "$old" "$new"
    succeeds estoraje-restore -missing /run/backup $node
    fetches image "$new"
    for options in '' '-exact -prefix image'; do
        crosses "$old" "$new"
        # shellcheck disable=SC2086 # This is a list.
        restores '.*' $options /run/backup $node
        fetches image "$old"
        run sh -c "$undo"
        fetches image "$new"
    done
done

step "The plain key stays if the import fails, if it is not saved, or if the backup may lack pieces"
crosses large small
before 'PUT _import' 'exit 1'
fails 1 unfinished estoraje-restore -exact -prefix image /run/backup $node
mend_curl
succeeds estoraje-restore -damaged /run/backup $node
succeeds estoraje-restore -prefix image/ /run/backup $node
run grep 'plain key .* hides that file' /run/said
fetches image small
delete_keys image && run put large image && delete_keys "$(list_keys image// | tail -n 1)"
back_up
run put small image
succeeds estoraje-restore /run/backup $node
fetches image small

step "A backup with the new list and only the old pieces has the previous version"
set_keys && run put large image && run put larger image
delete_keys "image/$(curl -s $node/image/ | awk '$1 == "file" { print $5 }')/0000"
back_up
set_keys
succeeds estoraje-restore /run/backup $node
is_refused 1 'previous version' get image new
fetches "$(sed 's,.*previous version. http://[^/]*/,,' /run/reason)" large

step "All steps have passed"
