#!/bin/sh
# make test-files: Store and fetch trees and large files with estoraje-files.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
.ops/need.sh script:bsdutils || exit 1
. test/support/sandbox.sh

example=$(recipe 'put dist')
back_up=$(recipe 'estoraje-backup .')
node=localhost:8000
./estoraje -dataPath /run/data 2>/dev/null &
eventually curl -f $node/_health
cp .ops/estoraje-backup .ops/estoraje-files /run/bin
mkdir /run/files /run/temporary && cd /run/files || exit 1
export TMPDIR=/run/temporary

# The script reads the system's table, so we give it a known one.
mkdir /run/etc && cp -r /etc/alternatives /etc/hosts /run/etc 2>/dev/null
printf '# text/wrong html\ntext/html\t\thtml htm\ntext/css css\ntext/later css\n' >/run/etc/mime.types
run mount --bind /run/etc /etc

succeeds() {
    run estoraje-files "$@"
    cp /run/output /run/said
    run sh -c '! grep -vE "^(stored|open) " /run/said'
    run prints '' ls -A $TMPDIR
}

# ends_with CODE REASON ARGUMENT...: The only line has that reason, and no password.
ends_with() {
    code=$1 reason=$2
    shift 2
    estoraje-files "$@" 2>/run/reason
    run prints "$code" echo $?
    run prints 1 wc -l </run/reason
    run sh -c 'cat /run/reason && tail -n 1 /run/reason | grep -e "$0" && ! grep secret /run/reason' "$reason"
    run prints '' ls -A $TMPDIR
}
fails() { ends_with 1 "$@"; }

list_keys() { curl -s $node/_export | sort | cksum; }
snapshot() { find . -type f -exec cksum {} + -o -print | sort && list_keys; }

# is_refused REASON ARGUMENT...: It also changes no file and no key.
is_refused() {
    before=$(snapshot)
    fails "$@"
    run prints "$before" snapshot
}

# wrap_curl COMMANDS: From now on, curl runs those first, and notes its arguments.
wrap_curl() {
    mend_curl
    printf '#!/bin/sh\necho "$*" >>/run/calls\n%s\nexec %s "$@"\n' "$1" "$(command -v curl)" >/run/curl
    chmod +x /run/curl && mv /run/curl /run/bin && : >/run/calls
}
mend_curl() { rm -f /run/bin/curl && hash -r; }
break_curl() { wrap_curl "case \"\$*\" in $1) exit 7 ;; esac"; }
type_of() { curl -sI -o /dev/null -w '%{content_type}' "$node/$1"; }

step "The command line, with $(curl --version | cut -d ' ' -f 1,2 | head -n 1)"
run sh -c 'estoraje-files -help | grep Usage'
ends_with 2 'give put PATH URL'
ends_with 2 'give put PATH URL' put . $node/a $node/b
ends_with 2 'unknown option -ume' -ume:secret put . $node/a
ends_with 2 'is empty' put '' $node/a
ends_with 2 'URL comes last' put http://me:secret@$node/a .
ends_with 2 '%2F' put . me:secret/b@$node/a
ends_with 2 scheme get file:///run/data copy
for url in $node $node// "$node/a?b" "$node/a b"; do ends_with 2 URL put . "$url"; done

step "The recipe's example, and types by extension"
mkdir -p dist/css dist/no.html && touch dist/index.html dist/css/main.css dist/A.HTM dist/no.html/html dist/a.other
run sh -ec "$example"
run diff -r dist copy
run prints text/html type_of dist-1.0/index.html
run prints text/html type_of dist-1.0/A.HTM
run prints text/css type_of dist-1.0/css/main.css
for key in no.html/html a.other; do run prints application/octet-stream type_of dist-1.0/$key; done

step "A browser can open a single page, but no version that a large one has replaced"
echo page >page.html
succeeds put page.html $node/page
run prints text/html type_of page
run prints page curl -s $node/page
head -c 17M /dev/zero >page.html
succeeds put page.html $node/page
run prints '' curl -s $node/page
rm page.html

step "A tree with odd names and a file above 16 MiB goes round, and the umask decides the modes"
mkdir -p 'my tree/a b/.hidden' 'my tree/-dash' 'my tree/x..y'
for name in 'a b/c d' 'a b/.hidden/.rc' -dash/-f - '100%25' '[1-2]{a,b}' '#1?x=y&z+' "\"'\\\$(id)\`" \
    "$(printf 'line\nbreak\t\r\001')" "$(printf 'caf\303\251 \351\377')" x..y/... ' edges ' _import '= 0 200 '; do
    printf '%s' "$name" >"my tree/$name"
done
: >'my tree/empty'
head -c 16M /dev/urandom >'my tree/largest'
head -c 16777217 /dev/urandom >"my tree/a b/larger$(printf %0240d 0)
"
succeeds put 'my tree' $node/odd@1
(umask 002 && succeeds get $node/odd@1/ 'copy of it/') || exit
run diff -r 'my tree' 'copy of it'
run prints '' find 'copy of it' ! -perm 775 ! -perm 664
run prints 'a b/c d' curl -s "$node/odd@1/a%20b/c%20d"
rm -r 'copy of it' 'my tree/largest' 'my tree/a b'/larger*

step "600 files take only a few processes of curl, which shows its meter on a terminal"
mkdir many && (cd many && seq 600 | xargs touch)
wrap_curl :
succeeds put many $node/many
succeeds get $node/many many-copy
run test "$(wc -l </run/calls)" -le 8
mend_curl
run diff -r many many-copy
run sh -c "script -qec 'estoraje-files put many $node/shown' /dev/null | grep 'DL% *UL%'"
rm -r many many-copy

step "A complete tree is never overwritten, not from above or below it either"
succeeds put 'my tree' $node/trees/1
mkdir -p above/1 nothing && echo other >above/1/empty
is_refused 'trees/1.sha256 exists' put dist $node/trees/1
is_refused 'trees/1.sha256 exists' put dist $node/trees/1/css
is_refused 'trees/1.sha256 exists' put dist/index.html $node/trees/1
is_refused 'sha256 exists' put above $node/trees
echo other >above/1.sha256
is_refused 'sha256 exists' put above $node/trees
rm -r above/1
is_refused 'sha256 exists' put above $node/trees
is_refused 'list of a tree' put above/1.sha256 $node/trees/1.sha256
mkdir above/1 && echo other >above/1/empty
is_refused 'has no files' put nothing $node/new

step "A put notices that another one has completed its tree"
wrap_curl "case \"\$*\" in */race.sha256) $(command -v curl) -fsd other $node/race.sha256 ;; esac"
fails 'another put' put dist $node/race
mend_curl
run prints other curl -s $node/race.sha256

step "Other programs' checksums are in nobody's way, and are not overwritten"
run curl -f --fail-early -d mine "$node/{theirs.sha256,their/checksum}"
is_refused 'theirs.sha256 exists' put dist $node/theirs
is_refused 'not ours' put above/1/empty $node/their
succeeds put above/1/empty $node/theirs
succeeds put above $node/theirs/tree

step "A get does not choose between a file and a key that has been written over its copy"
run curl -f -d newer $node/theirs
is_refused 'both a file and a key' get $node/theirs new

step "A link is followed if it stays inside, and any other is refused before the first upload"
ln -s css/main.css dist/inner.css && ln -s "$PWD/dist/css" dist/styles
succeeds put dist $node/links
succeeds get $node/links linked
run diff -r dist linked
run prints '' find linked -type l
for target in ../above/1/empty ../above /run/data missing bad; do
    ln -s $target dist/bad
    is_refused 'the link ./bad' put dist $node/new
    rm dist/bad
done
ln -s .. dist/css/bad && is_refused loop put dist $node/new && rm dist/css/bad
mkfifo dist/pipe && is_refused 'pipe.*neither' put dist $node/new && rm dist/pipe

step "A tree that is half stored or has changed is not complete, and can be stored again"
echo x >"dist/$(printf %0200d 0)"
long=$node/$(printf %0900d 0)
fails '400 an encoded key' put dist "$long"
is_refused 'no complete tree' get "$long" new
wrap_curl 'echo more >>/run/files/dist/index.html'
fails 'has changed' put dist $node/half
mend_curl
is_refused 'no complete tree' get $node/half new
succeeds put dist $node/half

step "A damaged tree is not fetched, and the next run needs only what was wrong"
run curl -f -d damage $node/trees/1/empty
fails 'checksum of empty' get $node/trees/1 new
run curl -f -X DELETE $node/trees/1/empty
fails 'file empty .* is missing' get $node/trees/1 new
run test ! -e new
run curl -f -X DELETE $node/trees/1/_import -: -f -d '' $node/trees/1/empty
touch "$(echo new.part-*)/stray"
fails 'stray is not a part' get $node/trees/1 new
rm new.part-*/stray
succeeds get $node/trees/1 new
run diff -r 'my tree' new
run prints '' find . -name '*.part-*'
rm -r new

step "No name leads out of the tree"
for name in ./../../escaped ./a/../../../escaped ./.. /run/escaped .//run/escaped; do
    printf '%064d  %s\0' 0 $name >/run/sums
    run curl -f -T /run/sums $node/hostile.sha256
    is_refused 'has a name with' get $node/hostile new
done

step "The layout is that of version 6.1"
sum=2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824
printf '%s  ./%s\0' $sum z $sum 'd/a b' >/run/sums
run curl -f --fail-early -d hello "$node/{old/z,old/d/a%20b,old-file/$sum/0000}"
run curl -f -T /run/sums $node/old.sha256 -: -f -d "$sum 0000" $node/old-file/checksum
succeeds get $node/old old
succeeds get $node/old-file old-file
run prints hellohellohello cat old/z 'old/d/a b' old-file
succeeds put old $node/again
succeeds put old-file $node/again-file
run sh -c "sort -z /run/sums >/run/sorted && curl -s $node/again.sha256 | cmp - /run/sorted"
run prints "$sum 0000hello" curl -s "$node/again-file/{checksum,$sum/0000}"
is_refused 'has a file already' put old $node/again-file

step "A file of ten pieces goes round, and so do smaller ones at the same URL"
for bytes in 160000000 33554432 0 1; do
    head -c $bytes /dev/urandom >'my file'
    succeeds put 'my file' $node/image
    succeeds get $node/image 'my copy'
    run cmp 'my file' 'my copy'
    rm 'my copy'
    curl -s "$node/?list&prefix=image/&sizes" | awk '$1 > 1000 { print "localhost:8000/" $2 }' |
        xargs -r curl -s -X DELETE
done

step "While a file is half stored or has changed, readers get the version before it"
break_curl '*-d\ *checksum'
fails 'exited with 7' put above/1/empty $node/image
head -c 20000000 /dev/urandom >newer
break_curl '*-d\ *checksum'
fails 'exited with 7' put newer $node/image
wrap_curl 'case "$*" in */0000) touch /run/files/newer ;; esac'
fails 'has changed' put newer $node/image
mend_curl
succeeds get $node/image older
run cmp 'my file' older

step "A file resumes after its last whole piece, and never joins two versions"
succeeds put newer $node/image
break_curl '*/0001'
fails 'exited with 7' get $node/image new
echo torn >>"$(echo new.part-*)"
wrap_curl :
succeeds get $node/image new
run cmp newer new
run sh -c '! grep /0000 /run/calls'
rm new
break_curl '*/0001'
fails 'exited with 7' get $node/image new
mend_curl
head -c 20000000 /dev/urandom >newer
succeeds put newer $node/image
succeeds get $node/image new
run cmp newer new
rm new new.part-*

step "A file with a piece that is damaged or missing is not fetched"
piece=$node/image/$(sha256sum <newer | cut -c 1-64)/0001
run curl -f -d damage "$piece"
is_refused 'checksum .* is wrong' get $node/image new
run curl -f -X DELETE "$piece"
fails 'piece 1 .* is missing' get $node/image new
run test ! -e new
rm new.part-* newer

# The two versions have the same length, so that only their tags tell them apart.
head -c 16M /dev/urandom >first && head -c 16M /dev/urandom >second
store() { run curl -f -T "$1" $node/plain; }

# curl is killed once it has written 4 MiB.
interrupt_download() {
    store first
    rm -f download download.part-*
    (ulimit -f 8192 && estoraje-files get $node/plain download) 2>/dev/null
    run test ! -e download
    run prints 4194304 stat -c %s download.part-*
}

step "A plain key resumes where it was interrupted, also beside an ordinary file of checksums"
sha256sum first >/run/sums && run curl -f -T /run/sums $node/plain.sha256
interrupt_download
printf mark | dd of="$(echo download.part-*)" conv=notrunc 2>/dev/null
succeeds get $node/plain download
run sh -c '{ printf mark && tail -c +5 first; } | cmp - download'
interrupt_download
cp first download.part-*
succeeds get $node/plain download
run cmp download first

step "Two gets never write to one part, but the lock of a dead one does not count"
interrupt_download
echo $$ >download.part-lock
is_refused 'another get' get $node/plain download
sh -c 'echo $$' >download.part-lock
wrap_curl 'case "$*" in *If-Match*) ls download.part-lock >/run/locks || exit ;; esac'
succeeds get $node/plain download
mend_curl
run test -s /run/locks
run cmp download first
interrupt_download
wrap_curl "case \"\$*\" in *If-Match*) $(command -v curl) \"\$@\"; echo >>$(echo download.part-*); exit ;; esac"
fails 'another program' get $node/plain download
mend_curl
run prints '' find . -name 'download*'

step "A plain key may end with a slash, or be as long as a key can be"
long=$(printf %01024d 0)
run curl -f -d 1 $node/slash -: -f -d 2 $node/slash/ -: -f -d 3 "$node/$long"
succeeds get $node/slash/ download-2
succeeds get "$node/$long" download-3
run prints 23 cat download-2 download-3

step "It starts over if the value has been overwritten, and fails if that happens meanwhile"
interrupt_download
store second
succeeds get $node/plain download
run cmp download second
interrupt_download
wrap_curl "case \"\$*\" in *If-Match*) $(command -v curl) -fs -T /run/files/second $node/plain ;; esac"
fails 'has changed' get $node/plain download
mend_curl
run test ! -e download
succeeds get $node/plain download
run cmp download second
rm first second download*

step "Nothing is overwritten, and nothing happens without the input or the server"
ln -s missing dangling
for path in older linked dangling; do
    for url in half old-file plain; do is_refused 'exists already' get $node/$url $path; done
done
is_refused 'neither a file' put missing $node/new
is_refused 'No such file' get $node/half no/such
is_refused 'no complete tree' get $node/absent new
is_refused 'localhost:1.*onnect' put dist me:secret@localhost:1/new
is_refused 'localhost:1.*onnect' get http://me:secret@localhost:1/half new
is_refused '//\.\.\.@lb.*onnect' put dist localhost:1/secret@lb/new
is_refused '//\[::1\]:1.*onnect' get 'http://me:secret@[::1]:1/half' new

step "It uses neither a proxy nor .curlrc"
echo 'header = "Range: bytes=0-0"' >/run/.curlrc
run env http_proxy=127.0.0.1:1 sh -ec "estoraje-files put dist $node/direct; estoraje-files get $node/direct direct"
: >/run/.curlrc

step "Each backup is a new file"
run sh -ec "$back_up; $back_up"
run prints 2 sh -c 'grep -al "^end of the export" estoraje-* | wc -l'

step "All steps have passed"
