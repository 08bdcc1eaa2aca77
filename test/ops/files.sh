#!/bin/sh
# make test-files: Store, fetch, list and remove trees and files with estoraje-files.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='haproxy openssl'
.ops/need.sh script:bsdutils || exit 1
. test/support/commands.sh
here=$PWD
export here
umask 022

# The command reads the system's table, so we give it a known one.
mkdir /run/etc && cp -r /etc/alternatives /etc/hosts /run/etc 2>/dev/null
printf '# text/wrong html\ntext/html\t\thtml htm\ntext/css css\ntext/later css\nimage/png png\n' >/run/etc/mime.types
run mount --bind /run/etc /etc

put() { estoraje-files put "$1" "$node/$2"; }
get() { estoraje-files get "$node/$1" "$2"; }
remove() { estoraje-files rm "$node/$1"; }
type_of() { curl -sI -o /dev/null -w '%{content_type}' "$node/$1"; }
count_keys() { list_keys "$1" | wc -l; }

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
    mend curl
    stop_proxy
    delete_keys
    rm -rf ./*.part-*
}

head -c 16777217 /dev/urandom >large
head -c 16777217 /dev/urandom >larger
echo small >small
mkdir -p one/sub two && echo 1 >one/a && echo 1 >one/sub/b && echo 2 >two/a

step "The command line"
run sh -c 'estoraje-files -help | grep Usage'
fails 2 'give put PATH URL' estoraje-files
fails 2 'give put PATH URL' estoraje-files put . $node/a $node/b
fails 2 'unknown option -ume' estoraje-files -ume:secret put . $node/a
fails 2 'is empty' put '' a
fails 2 'URL comes last' estoraje-files put http://me:secret@$node/a .
fails 2 '%2F' estoraje-files put . http://me:secret/b@$node/a
fails 2 'must begin with https://' estoraje-files ls me:secret@$node/a
fails 2 scheme estoraje-files get file:///run/data copy
for key in '' / 'a?b' 'a b' 100%; do fails 2 URL put . "$key"; done
for key in a/ a%2f; do fails 2 'end with a slash' remove $key; done
for key in _import _nodes/delete/a a//file-0123456789abcdef/0000; do
    is_refused 1 reserved put small $key
    is_refused 1 reserved remove $key
done
is_refused 1 'neither a file' put missing new
is_refused 1 'neither a file' sh -c "echo | estoraje-files put /dev/stdin $node/new"
is_refused 1 'no complete tree' get absent new
is_refused 1 'not a key' get _metrics new
wrap sleep 'exit 0'
is_refused 1 'localhost:1.*onnect' estoraje-files put one http://me:secret@localhost:1/new
is_refused 1 '\.\.\.@lb.*onnect' estoraje-files put one localhost:1/secret@lb/new
is_refused 1 '//\[::1\]:1.*onnect' estoraje-files get 'http://me:secret@[::1]:1/half' new
mend sleep
wrap curl 'exit 127'
fails 1 'curl is missing' estoraje-files ls $node
mend curl

step "The commands find their shared code from a checkout and through a link, or say that it is missing"
mkdir /run/alone
for name in files restore backup; do
    ln -s /run/bin/estoraje-$name /run/alone/link-$name
    run /run/alone/link-$name -help
    run "$checkout/.ops/estoraje-$name" -help
    mkdir -p /run/alone/bin && cp /run/bin/estoraje-$name /run/alone/bin
    fails 1 'urls.sh is missing' /run/alone/bin/estoraje-$name -help
done

# ---- Trees.

begin "The recipe's examples, and types by extension and content"
mkdir -p dist/css dist/no.html && touch dist/index.html dist/css/main.css dist/no.html/html dist/a.other app.tar
printf 'caf\303\251 \342\202\254\n\360\237\230\200' | tee dist/A.HTM dist/build.log >dist/a.png
printf 'ok\ncaf\351' >dist/latin.html
printf '\355\240\200' >dist/surrogate.html
run sh -ec "$(recipe 'put dist localhost'); $(recipe 'put app.tar'); $(recipe 'files ls localhost')"
run is_same_tree dist copy
for key in index.html A.HTM; do run prints 'text/html; charset=utf-8' type_of dist-1.0/$key; done
for key in latin.html surrogate.html; do run prints text/html type_of dist-1.0/$key; done
for key in no.html/html a.other; do run prints application/octet-stream type_of dist-1.0/$key; done
run prints 'text/css; charset=utf-8' type_of dist-1.0/css/main.css
run prints 'text/plain; charset=utf-8' type_of dist-1.0/build.log
run prints image/png type_of dist-1.0/a.png
succeeds put dist/A.HTM page
run prints 'text/html; charset=utf-8' type_of page
run sh -ec "$(recipe 'files rm localhost')"
run prints 'page tars/app.tar' sh -c "curl -s '$node/?list' | xargs"
rm -r dist copy app.tar

begin "A tree with odd names, programs, links, empty directories and large files goes round"
mkdir -p 'odd/a b/.hidden' odd/-dash odd/x..y odd/empty/within
for name in 'a b/c d' 'a b/.hidden/.rc' -dash/-f - '100%25' '[1-2]{a,b}' '#1?x=y&z+' "\"'\\\$(id)\`" 1e3 1000 \
    "$(printf 'line\nbreak\t\r\001')" "$(printf 'caf\303\251 \351\377')" x..y/... ' edges ' _import a=b end; do
    printf '%s' "$name" >"odd/$name"
done
: >odd/nothing
printf '%064d 0000' 0 >odd/checksum
head -c 16M large >odd/largest
cp large "odd/a b/large$(printf '%0240d\351' 0)
"
chmod +x odd/-dash/-f 'odd/a b'/large*
ln -s -- -dash/-f odd/run
ln -s ../x..y/../run 'odd/a b/chain'
ln -s 'a b' "odd/$(printf 'l\351\n.')"
ln -s ../../-dash 'odd/a b/.hidden/nested'
ln -s .. odd/x..y/loop && ln -s self odd/self && ln -s missing odd/dangling
succeeds put odd odd@1/
fetches odd@1 odd
run prints 'a b/c d' curl -s "$node/odd@1/a%20b/c%20d"
for key in run a%20b/chain l%E9%0A./chain l%E9%0A./.hidden/nested/-f; do run prints -dash/-f curl -s $node/odd@1/$key; done
run prints "$(find odd -type f -printf '%s\n' | awk '{ n += $1 } END { print n }') tree complete odd@1" listed ''
run sh -c "estoraje-files ls $node 2>/run/reason | true; test ! -s /run/reason"

step "Only the executable bit is kept, and the umask decides the rest"
cp -r one modes && chmod 4700 modes/a && chmod 400 modes/sub/b && chmod 1700 modes/sub
succeeds put modes modes
(umask 007 && succeeds get modes/ 'copy of it/') || exit
run prints '770 770 770 660' sh -c 'cd "copy of it" && stat -c %a . a sub sub/b | xargs'
rm -r modes 'copy of it'

step "rm removes that tree, and no other key"
store odd@1/foreign=1 odd@1/a%20b/foreign=1 odd@10=1 odd@1.sha256=1
succeeds remove odd@1
run prints 'odd@1.sha256 odd@1/a%20b/foreign odd@1/foreign odd@10' sh -c "curl -s '$node/?list&prefix=odd' | xargs"
rm -r odd

begin "A link into the tree becomes relative, and a link out of it is refused"
cp -r one links && ln -s "$here/links/sub" links/absolute && ln -s ../../links/a links/sub/around && ln -s . links/dot
succeeds put links links
succeeds get links linked
run prints 'sub ../a' sh -c 'readlink linked/absolute linked/sub/around | xargs'
run prints 1 curl -s $node/links/absolute/b
for target in ../small .. /run/data /missing dot/.. sub/../..; do
    ln -s $target links/bad
    is_refused 1 'the link ./bad leads out' put links new
    rm links/bad
done
mkfifo links/pipe && is_refused 1 'pipe is neither' put links new
rm -r links linked

step "A tree without files, or with a key that is too long, is refused before its first key"
mkdir nothing && is_refused 1 'has no files' put nothing new
touch "nothing/$(printf %0200d 0)" && is_refused 1 'over 1,024 bytes' put nothing "$(printf %0900d 0)"
rm -r nothing

step "No list makes get leave its tree"
sum=$(sha256sum <small | cut -c 1-64)
for entries in "file ../escaped 6 $sum" "file /run/escaped 6 $sum" "file %2E%2E/escaped 6 $sum" "file a%00b 6 $sum" \
    'link a /run' 'link a ..' 'directory d;link d/a ../..' 'link a .;link b a/..' "link a .;file a/b 6 $sum" \
    "link a b;file a 6 $sum" 'link a ..%2F..' "setuid a 6 $sum"; do
    printf 'estoraje tree 1 6 0\n%s\nend\n' "$entries" | tr ';' '\n' >/run/list
    run curl -f --data-binary @/run/list $node/hostile/
    is_refused 1 'the list of' get hostile new
done
run curl -f --data-binary 'estoraje tree 2 6 0' $node/hostile/
is_refused 1 'later version' get hostile new
for name in ./../escaped /run/escaped .//run/escaped; do
    printf '%s  %s\0' "$sum" $name >/run/list
    run curl -f -T /run/list $node/old-hostile.sha256
    is_refused 1 'has a name with' get old-hostile new
done

begin "2,500 files take few processes of curl, and a terminal shows how far they have come"
mkdir many && (cd many && seq 2500 | xargs touch)
wrap curl :
run sh -c "script -qec 'estoraje-files put many $node/many' /dev/null | grep 'storing file 2001'"
succeeds get many many-copy
run test "$(grep -c '^-q' /run/calls)" -le 20
run diff -r many many-copy
rm -r many many-copy

step "No curl is given more large files than a node serves at once"
mkdir heavy && for name in 1 2 3 4 5; do truncate -s 15M heavy/$name; done
succeeds put heavy heavy
before '*tree/1*' 'grep -c ^url config >/run/count'
fetches heavy heavy
run prints 4 cat /run/count
rm -r heavy

begin "A tree overwrites nothing, and nothing overwrites a tree"
succeeds put one trees/1
succeeds put large file
store plain=1 page/=1 taken/sub/b=1 beside/other=1 beside/checksum=1 beside.sha256=1
is_refused 1 'has another tree' put two trees/1
is_refused 1 'has a tree' put small trees/1
is_refused 1 'has a tree' put large trees/1
for key in trees/1/a trees/1/sub trees/1/new/deep; do
    is_refused 1 'inside the tree' put two $key
    is_refused 1 'inside the tree' put small $key
    is_refused 1 'inside the tree' remove $key
done
is_refused 1 'trees/1 has a tree already' put two trees
is_refused 1 'has a file or a key' put one plain
is_refused 1 'has a file or a key' put one file
is_refused 1 'page/ exists, and is not ours' put one page
is_refused 1 'page/ exists, and is not ours' put large page
is_refused 1 'taken/sub/b exists' put one taken
is_refused 1 'is a folder' remove trees
is_refused 1 'is a folder' remove taken
succeeds put one beside
fetches beside one

step "Putting the same tree again changes nothing, or mends it"
before=$(snapshot)
succeeds put one trees/1
run prints "$before" snapshot
cp -r one mended && cp large mended && succeeds put mended mended
store mended/a=xy
fails 1 'checksum of .*mended/a is wrong' get mended fetched
delete_keys mended/sub/b && rm fetched.part-*/sub/b
fails 1 'mended/sub/b is missing' get mended fetched
run test ! -e fetched
run prints '16777221 tree unfinished mended' listed mended
store "$(list_keys mended//sum | tail -n 1)=x"
delete_keys mended//tree
succeeds put mended mended
touch "$(echo fetched.part-*)/stray"
fails 1 'stray is not a part' get mended fetched
rm fetched.part-*/stray && rm -r fetched.part-*/sub && ln -s "$here/two" "$(echo fetched.part-*)/sub"
fetches mended mended
run prints a ls two
rm -r mended

begin "Of two trees, the one whose claim comes later withdraws"
before '*--upload-file?list*' "estoraje-files put \"\$here/two\" $node/race >&2"
fails 1 'has another tree' put one race
fetches race two
run prints 3 count_keys race
before '*upload-file*tree/a*' "! estoraje-files put \"\$here/two\" $node/race2 >/dev/null 2>/run/loser || exit 1"
succeeds put one race2
run grep 'another put is running' /run/loser
fetches race2 one

step "So it does if one lies inside the other, or if it is a large file"
before '*--upload-file?list*' "estoraje-files put \"\$here/two\" $node/outer/sub >&2"
fails 1 'outer/sub has a tree' put one outer
before '*--upload-file?list*' "estoraje-files put \"\$here/one\" $node/outer2 >&2"
fails 1 'inside the tree' put two outer2/new
before '*--upload-file?claim*' "estoraje-files put \"\$here/one\" $node/outer3 >&2"
fails 1 'a tree has come' put large outer3
mend curl
run prints '2 tree complete outer/sub 4 tree complete outer2 4 tree complete outer3' sh -c \
    "estoraje-files ls $node | grep outer | cut -f 2- | sed 's,http://$node/,,' | xargs"

step "Puts that really run at once leave one whole tree, or none, and those of the same tree all succeed"
for round in 1 2 3; do
    put one at-once/$round >/dev/null 2>&1 &
    if put two at-once/$round >/dev/null 2>&1; then
        wait $! && fail 'both puts have succeeded'
        fetches at-once/$round two
    elif wait $!; then
        fetches at-once/$round one
    else
        run prints 0 count_keys at-once/$round
    fi
done
put one same >/dev/null &
run put one same
run wait $!
fetches same one

begin "A put fails if an rm takes its claim, and can then be repeated"
for moment in '*upload-file*tree/a*' '*@list*'; do
    before "$moment" "estoraje-files rm $node/gone >&2"
    fails 1 'claim of this put has gone' put one gone
    succeeds put one gone
    succeeds remove gone
done
before '*@list*' "estoraje-files rm $node/gone >&2"
fails 1 'claim of this put has gone' put large gone
succeeds remove gone
run prints 0 count_keys ''

step "A file that changes during a put is named, and another tree needs rm first"
cp -r one changing
before '*upload-file*tree/a*' 'echo more >>tree/sub/b'
fails 1 './sub/b has changed' put changing changing
is_refused 1 'no complete tree' get changing new
run prints '4 tree unfinished changing' listed ''
is_refused 1 'another put.*has failed.*rm' put changing changing
is_refused 1 'has a tree' put small changing
is_refused 1 'inside the tree' put small changing/new
succeeds remove changing
succeeds put changing changing
rm -r changing

step "rm spares the files of an inner tree that a lost claim names too"
succeeds put two lost/sub
printf 'estoraje tree 1 2 0\ndirectory sub\nfile sub/a 2 %s\nend\n' "$sum" >/run/list
run curl -f -T /run/list "$node/lost//tree-0-0"
succeeds remove lost
fetches lost/sub two

# ---- Files.

begin "A small file is one plain key, and a final slash appends its name"
cp small 'a b.tar'
succeeds put 'a b.tar' tars/
succeeds put small ''
head -c 16M large >largest && succeeds put largest tars/
run prints 'small tars/a%20b.tar tars/largest' sh -c "curl -s '$node/?list' | xargs"
fetches tars/largest largest
succeeds remove tars/largest
is_refused 1 'no complete tree' get tars/largest new
succeeds remove tars/largest
long=$(printf %01024d 0)
store slash=1 slash/=small "$long=small" a/../b=small
printf small >expected
for key in slash/ "$long" a/../b; do fetches "$key" expected; done
for path in small one; do is_refused 1 'exists already' get small $path; done
is_refused 1 'No such file' get small no/such

begin "get and curl give the newest file or an error, whatever its size"
succeeds put small image
succeeds put large image
run prints '' curl -s $node/image
fetches image large
store image=newer
is_refused 1 'several things' get image new
succeeds put small image
run prints image list_keys
fetches image small

step "Of a small and a large put at once, neither deletes what the other has stored"
before '*@list*' "\$real -s -d newer $node/image"
fails 1 'another writer' put large image
run prints newer curl -s $node/image
succeeds remove image
run prints '' list_keys

begin "A new version frees all but the one before, and spares the pieces of a put that may be running"
succeeds put large image
first=$(list_keys image//)
before '*@list*' 'exit 1'
fails 1 'exited with 1' put larger image
running=$(list_keys image// | grep -vFx "$first" | head -n 1)
run prints '16777217 file replacing image' listed ''
fetches image large
succeeds put larger image
run prints 2 sh -c "curl -s '$node/?list' | grep -cFx '$first'"
succeeds put large image
run prints 0 sh -c "curl -s '$node/?list' | grep -cFx '$first'"
run prints 3 sh -c "curl -s '$node/?list' | grep -c '/0001$'"
run prints 3 count_keys "$running"
fetches image large

step "A put that others overtake keeps its pieces, and one whose file changes stores no version"
before '*/0001*' "for n in 1 2; do estoraje-files put \"\$here/large\" $node/image >&2; done"
succeeds put larger image
fetches image larger
before '*/0000*' 'touch "$here/large"'
fails 1 'large has changed' put large image
fetches image larger

step "get resumes after the last whole piece, and notices a damaged or missing one"
before '*/0001*' 'until [ -s "$here"/fetched.part-* ] && [ ! -e piece-0 ]; do sleep 0.1; done; exit 1'
fails 1 'exited with 1' get image fetched
echo torn >>"$(echo fetched.part-*)"
wrap curl :
fetches image larger
run sh -c '! grep /0000 /run/calls'
piece=image/$(curl -s $node/image/ | awk '$1 == "file" { print $5 }')/0001
store "$piece=damage"
is_refused 1 'checksum .* is wrong' get image new
delete_keys "$piece"
fails 1 '0001 is missing' get image new
run prints '16777217 file unfinished image' listed image
store image/foreign=1
succeeds remove image
run prints image/foreign list_keys

# The two versions have the same length, so that only their tags tell them apart.
begin "A plain key resumes where it was interrupted, and never joins two versions"
head -c 16M larger >second
interrupt_download() {
    run curl -f -T largest $node/plain
    (ulimit -f 8192 && get plain fetched) 2>/dev/null
    run prints 4194304 stat -c %s fetched.part-*
}
interrupt_download
printf mark | dd of="$(echo fetched.part-*)" conv=notrunc 2>/dev/null
{ printf mark && tail -c +5 largest; } >expected
fetches plain expected
interrupt_download
before '*If-Match*' "\$real -s -T \"\$here/second\" $node/plain"
fails 1 'has changed' get plain fetched
fetches plain second

step "Two gets never write to one part"
before '*If-Match*' "! estoraje-files get $node/plain \"\$here/fetched\" 2>/run/loser || exit 1"
fetches plain second
run grep 'another get' /run/loser
rm largest second expected

# ---- The layouts of 6.1 and 6.2.

begin "get and ls read the old layouts, and put overwrites no old tree"
cp -r one old && cp large old/sub
put_old_tree old old/tree
put_old_file larger old/large && put_old_file large old/large
put_old_file small old/small
fetches old/small small
run curl -f -T small $node/old/small
fetches old/small small
fetches old/tree old
fetches old/large large
run prints '16777221 tree complete old/tree 16777217 file complete old/large 6 file complete old/small' listed old
run sh -c "estoraje-files ls $node/old/tree | grep '^$(date -u +%Y)-..-..T..:..:..Z	'"
is_refused 1 'has another tree' put old old/tree
is_refused 1 'has a tree' put small old/tree
is_refused 1 'old/large has a file already' put one old
is_refused 1 'has a file already' put one old/large
for key in old/tree/a old/tree/sub/large old/tree.sha256; do
    is_refused 1 'inside the tree' put small $key
    is_refused 1 'inside the tree' remove $key
done

step "Replacing an old file deletes its checksum, and get fails where two layouts exist"
store old/small=newer
is_refused 1 'several things' get old/small new
succeeds put small old/small
run prints old/small list_keys old/small
succeeds put larger old/large
run prints '' list_keys old/large/checksum
fetches old/large larger
put_old_file large old/large
is_refused 1 'several things' get old/large new

step "rm removes the old layouts, with all their pieces"
store old/tree/foreign=1 old/large/foreign=1
delete_keys old/tree/a
run prints '16777219 tree unfinished old/tree' listed old/tree
for key in tree large small; do succeeds remove old/$key; done
run prints 'old/large/foreign old/tree/foreign' sh -c "curl -s '$node/?list' | xargs"

# ---- An ordinary day.

begin "Requests that get 502, 503 or 504, or whose connection breaks, are repeated"
(cd old && seq 40 | xargs touch)
start_proxy 'http-request return status 503 if { var(proc.count),mod(19) eq 2 }
    http-request reject if { var(proc.count),mod(19) eq 7 }
    http-response return status 504 if { var(proc.count),mod(19) eq 12 }
    http-response return status 502 if { var(proc.count),mod(19) eq 16 }'
succeeds estoraje-files put old $proxy/tree
succeeds estoraje-files get $proxy/tree copy
run is_same_tree old copy
succeeds estoraje-files rm $proxy/tree
run prints '' list_keys
rm -r old copy

step "But not for ever, and a refusal is not"
start_proxy 'http-request return status 503 content-type text/plain string "busy" if { path_beg /busy }
    http-request return status 507 content-type text/plain string "full" if { method PUT }'
is_refused 1 'busy/: 503 busy' estoraje-files get $proxy/busy new
: >/run/calls
is_refused 1 '507 full' estoraje-files put small $proxy/new
run test ! -s /run/calls

step "The write of a list is repeated only if no other has arrived"
before '*@list*' '$real "$@" >/dev/null; printf "504 "; exit 0'
succeeds put large image
run prints 1 grep -c @list /run/calls
before '*@list*' "\$real \"\$@\" >/dev/null; estoraje-files put \"\$here/larger\" $node/image >&2; printf '504 '; exit 0"
fails 1 'another writer' put large image
fetches image larger

begin ".netrc is used only with HTTPS, which is advised only where it helps"
echo 'machine localhost login me password secret' >/run/.netrc
printf '[req]\ndistinguished_name = req\n' >/run/openssl.cnf
for name in tls other; do
    run openssl req -x509 -config /run/openssl.cnf -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
        -subj /CN=localhost -out /run/$name.crt -keyout /run/$name.crt.key
done
start_proxy 'bind :8002 ssl crt /run/tls.crt
    http-request reject if { url_sub broken }
    http-request return status 401 unless { req.hdr(authorization) -m found }'
store key=1 && run curl -f -o /run/backup $node/_export
for command in 'estoraje-files ls' 'estoraje-backup .' 'estoraje-restore /run/backup'; do
    # shellcheck disable=SC2086 # This is a list.
    {
        is_refused 1 '401, and ~/.netrc is used only with HTTPS' $command $proxy
        is_refused 1 'needs https://' $command localhost:8002
        is_refused 1 CURL_CA_BUNDLE env CURL_CA_BUNDLE=/run/other.crt $command https://localhost:8002
        is_refused 1 'reply\|reset' $command $proxy/broken
        run sh -c '! grep https /run/reason'
    }
done
succeeds env CURL_CA_BUNDLE=../tls.crt estoraje-files put one https://localhost:8002/secured
succeeds estoraje-files ls http://me:secret@$proxy
run grep "	http://$proxy/secured$" /run/said

step "It uses neither a proxy nor .curlrc"
echo 'header = "Range: bytes=0-0"' >/run/.curlrc
run env http_proxy=127.0.0.1:1 sh -ec "estoraje-files put one $node/direct; estoraje-files get $node/direct direct"
: >/run/.curlrc

begin "The recipe for CI publishes, fetches and runs a build"
export builds=$node/builds/app
mkdir -p dist/bin dist/lib && ln -s ../lib/main dist/bin/start
publish() {
    printf '#!/bin/sh\necho this is %s\n' "$1" >dist/lib/main && chmod +x dist/lib/main
    run env build="$1" sh -c "$(recipe 'put dist "')"
}
list_builds() { estoraje-files ls $builds | sed 's,.*/,,' | xargs; }
for build in 8 9 10 1+1; do publish $build; done
run prints 'this is 1+1' sh -c "$(recipe app/bin/start)"
is_refused 2 'is empty' sh -c "$(recipe 'put dist "')"

# age BUILD DAYS
age() {
    curl -s "$builds/$1/" | sed "1s/[0-9.]*$/$(date -d "$2 days ago" +%s)/" >/run/list
    run curl -f --data-binary @/run/list "$builds/$1/"
}

step "It keeps the last builds, the recent ones and the latest, and an unfinished one does not count"
prune=$(recipe 'days ago')
age 1+1 30 && age 8 20 && age 9 13
before '*@list*' 'exit 1'
fails 1 exited put dist builds/app/11
run sh -c "$prune"
run prints '1%2B1 8 9 10 11' list_builds
run env keep=1 sh -c "$prune"
run prints '1%2B1 9 10 11' list_builds
run env keep=1 days=0 sh -c "$prune"
run prints '1%2B1 10 11' list_builds

step "It removes no file, and nothing at all if latest names no build"
sum=$(printf %064d 0)
store "builds/app/latest/$sum/0000=older" "builds/app/broken/$sum/0000=piece"
run prints '4 file replacing builds/app/latest' listed builds/app/latest
run env keep=0 days=0 sh -c "$prune"
run prints '1%2B1 latest broken' list_builds
publish 12
store builds/app/latest=99
run sh -c '! keep=0 days=0 sh -c "$0"' "$prune"
run prints '1%2B1 broken 12 latest' list_builds

begin "A damaged list neither stops ls nor rm, and one of a later version is named"
store "lists/huge/=estoraje tree 1 2 1.0
file f 99999999999999999999 $sum /sum-0
end"
run prints '2 tree unfinished lists/huge' listed lists
run remove lists/huge
store 'lists/later/=estoraje tree 2 2 1.0'
fails 1 'lists/later/ is from a later version' estoraje-files ls $node/lists

begin "The recipe for settings fetches only what has changed, and keeps its copy after a failure"
poll=$(recipe etag-compare)
polls() { run prints "$1" sh -c "$poll" && run prints "$2" cat settings && run prints 'settings settings.etag' echo settings*; }
store settings=1 && polls changed 1 && polls '' 1
store settings= && polls changed ''
store settings=2 && polls changed 2
rm settings && polls changed 2
delete_keys settings && polls '' 2
head -c 1M large >expected && run curl -f -T expected $node/settings
for fault in 'ulimit -f 100' 'sync() { exit 137; }'; do
    run sh -c '! sh -c "$0"' "$fault; $poll"
    run prints 2 cat settings
done
run prints changed sh -c "$poll"
run cmp expected settings
rm expected settings*

step "Each backup is a new file"
run sh -ec "$(recipe 'estoraje-backup .'); $(recipe 'estoraje-backup .')"
run prints 2 sh -c 'grep -al "^end of the export" estoraje-* | wc -l'

step "All steps have passed"
