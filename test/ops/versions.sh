#!/bin/sh
# make test-versions: What the commands and recipes of 6.1, 6.2 and 6.3 have stored, and what those of
# 6.3 make of what we store. They come from git.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
if [ $$ != 1 ]; then
    for release in 6.1=2879b5c 6.2=9787d04 6.3=adc7c03; do
        mkdir -p "build/releases/${release%=*}"
        git archive "${release#*=}" .ops 2>/dev/null | tar -xC "build/releases/${release%=*}" 2>/dev/null && continue
        echo "Skipped test-versions, because git does not have the commit ${release#*=}."
        exit ${NO_SKIP:+1}
    done
fi
. test/support/commands.sh
cp -r "$built/releases" /run
files_6_2() { /run/releases/6.2/.ops/estoraje-files "$@"; }
files_6_3() { /run/releases/6.3/.ops/estoraje-files "$@"; }
recipe_6_1() { code "$1" /run/releases/6.1/.ops/RECIPES.md; }

create_samples
: >empty
mkdir -p 'plain/a b' plain/a plain/Z && cp large 'plain/a b' && cp empty small plain/a
for name in 'a b/c&d' a.b a-b 'a!' 'Z/100%' "$(printf 'caf\303\251')" checksum; do echo "$name" >"plain/$name"; done
cp -r plain rich && mkdir rich/nothing && chmod +x rich/a.b && ln -s a rich/link && ln -s ../a.b rich/a/up

# goes_round KEY PATH: It is fetched whole and listed, and rm leaves nothing of it.
goes_round() {
    fetches "$1" "$2"
    [ "$(count_keys "$1")" = 1 ] || run sh -c "estoraje-files ls $node | grep 'complete	http://$node/$1\$'"
    succeeds remove "$1"
    run prints '' list_keys "$1"
}

begin "The recipes of 6.1"
for file in large small; do
    run env file=$file url=$node/$file sh -c "$(recipe_6_1 'split -b')"
    goes_round $file $file
done
rm 'plain/a b/large'
run env tree=plain url=$node/tree sh -c "$(recipe_6_1 'sha256sum -z')"
goes_round tree plain
cp large 'plain/a b'

begin "The command of 6.2"
for path in plain large small empty; do
    run files_6_2 put $path $node/$path
    goes_round $path $path
done

begin "The command of 6.3"
for path in rich large small empty; do
    run files_6_3 put $path $node/$path
    goes_round $path $path
done

step "We reach what it has stored at a dot, store the same tree again, and replace its file"
run files_6_3 put one $node/builds/./dist
run files_6_3 put large $node/images/../disk
goes_round builds/./dist one
goes_round images/../disk large
run files_6_3 put rich $node/rich
succeeds put rich rich
run prints 1 count_keys rich//tree-
run files_6_3 put large $node/image
first=$(list_keys image//file- | head -n 1)
succeeds put larger image
fetches "${first%/*}" large

step "We clear what a cancelled put of 6.3 has left"
run files_6_3 put one $node/cancelled
run curl -f -X DELETE $node/cancelled/
store 'image//file-0123456789abcdef=estoraje file 1 1 1' image//file-0123456789abcdef/0000=1
succeeds put two cancelled
run prints 3 count_keys cancelled
succeeds put larger image
run prints 5 count_keys image

begin "6.3 fetches and lists all that we store"
for path in rich large small empty; do succeeds put $path $path; done
succeeds put larger image && succeeds put large image
for pair in rich=rich large=large small=small empty=empty image=large; do
    run files_6_3 get "$node/${pair%=*}" fetched
    if [ -d "${pair#*=}" ]; then run is_same_tree rich fetched; else run cmp "${pair#*=}" fetched; fi
    rm -r fetched
done
run prints "$(estoraje-files ls $node)" files_6_3 ls $node

step "Its put and its rm harm nothing"
store image/foreign=1 rich/foreign=1
run files_6_3 put rich $node/rich
fetches rich rich
run sh -c "! /run/releases/6.3/.ops/estoraje-files put one $node/rich"
run files_6_3 put larger $node/image
fetches image larger
run files_6_3 put small $node/large
fetches large small
for key in rich image large small empty; do run files_6_3 rm $node/$key; done
has_only 'image/foreign rich/foreign'

begin "An undo directory of 6.3 works"
store "a!'%20b=old" app/kept=old
run curl -f -o /run/backup $node/_export
delete_keys a && store app/kept=new 'app/x+y%0A=new'
before=$(curl -s "$node/?list&sizes")
run /run/releases/6.3/.ops/estoraje-restore -exact -prefix a /run/backup $node
succeeds estoraje-restore -undo before-restore-* $node
run prints "$before" curl -s "$node/?list&sizes"
run prints new curl -s $node/app/kept

step "All steps have passed"
