#!/bin/sh
# make test-files: Store, fetch, list and remove trees and files with estoraje-files.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='haproxy openssl nginx'
.ops/need.sh script:bsdutils || exit 1
. test/support/commands.sh
umask 022

# The command reads the system's table, so we give it a known one.
mkdir /run/etc && cp -r /etc/alternatives /etc/hosts /etc/passwd /etc/group /run/etc 2>/dev/null
printf '# text/wrong html\ntext/html\t\thtml htm\ntext/css css\ntext/later css\nimage/png png\n' >/run/etc/mime.types
run mount --bind /run/etc /etc

type_of() { curl -sI -o /dev/null -w '%{content_type}' "$node/$1"; }
create_samples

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
is_refused 1 'nothing is stored at' get absent new
is_refused 1 'not a key' get _metrics new
for key in . a/. a/.. builds/./dist builds/%2E%2e/dist; do
    is_refused 2 'cannot have \. or' put small $key
    is_refused 2 'cannot have \. or' put one $key
done
export PAUSES=none
is_refused 1 'localhost:1.*onnect' estoraje-files put one http://me:secret@localhost:1/new
is_refused 1 'localhost:1/:.*onnect' estoraje-files put one localhost:1/secret@lb/new
is_refused 1 '//\[::1\]:1.*onnect' estoraje-files get 'http://me:secret@[::1]:1/half' new
unset PAUSES
fails 1 'curl is missing' env PATH=/nowhere /run/bin/estoraje-files ls $node

step "The commands need no program in PATH but curl"
mkdir /run/alone && ln -s "$(command -v curl)" /run/alone
succeeds env PATH=/run/alone /bin/sh -ec "/run/bin/estoraje-files put one $node/one; /run/bin/estoraje-backup /run $node
    /run/bin/estoraje-restore -dry-run /run/estoraje-2* $node; /run/bin/estoraje-files rm $node/one"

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

step "Putting a tree again mends its types, but a machine without a table strips none"
mkdir typed && echo 1 >typed/a.css && echo 2 >typed/b.png
mv /etc/mime.types /run/mime.types
succeeds put typed typed
run prints 1 grep -c 'mime.types is missing' /run/said
run prints application/octet-stream type_of typed/a.css
mkdir /etc/apache2 && cp /run/mime.types /etc/apache2
succeeds put typed typed
rm -r /etc/apache2
succeeds put typed typed
run prints 'text/css; charset=utf-8' type_of typed/a.css
run prints image/png type_of typed/b.png
mv /run/mime.types /etc && rm -r typed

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

step "get takes one file or folder of a tree, of any size, and with its executable bits"
fetches odd@1/x..y/... odd/x..y/...
fetches odd@1/empty odd/empty
fetches odd@1/-dash/ odd/-dash
succeeds get odd@1/run program
succeeds get "odd@1/a%20b/large$(printf %0240d 0)%E9%0A" huge
run sh -c 'test -x program && test -x huge && cmp program odd/run && cmp huge large'
is_refused 1 'nothing is stored' get odd@1/absent new
is_refused 1 'the link x..y/loop leads out of this folder' get odd@1/x..y new
mkdir -p linking/bin linking/lib && ln -s ../lib/main linking/bin/start && ln -s start linking/bin/go
cp program linking/lib/main && succeeds put linking linking && succeeds get linking/bin bin
run sh -c 'test ! -L bin/start && test -x bin/start && cmp bin/start program && test -L bin/go'
succeeds remove linking
rm -r program huge linking bin

step "Only the executable bit is kept, and the umask decides the rest"
cp -r one modes && chmod 4700 modes/a && chmod 400 modes/sub/b && chmod 1700 modes/sub
succeeds put modes modes
(umask 007 && succeeds get modes/ 'copy of it') || exit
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
    store old-hostile/escaped=1
    is_refused 1 'is a folder' get old-hostile new
done

begin "2,500 files take few processes of curl, and a terminal shows how far they have come"
mkdir many && (cd many && seq 2500 | xargs touch)
wrap_curl :
run sh -c "script -qec 'estoraje-files put many $node/many' /dev/null | grep 'storing file 2001'"
succeeds get many many-copy
run test "$(grep -cx curl /run/calls)" -le 20
run diff -r many many-copy
rm -r many many-copy

step "No curl is given more large files than a node serves at once"
mkdir heavy && for name in 1 2 3 4 5; do truncate -s 15M heavy/$name; done
succeeds put heavy heavy
before 'GET heavy/1' 'echo "$asked" | wc -l >/run/count'
fetches heavy heavy
run prints 2 cat /run/count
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

step "Putting the same tree again gives it the new time, and mends it"
before=$(estoraje-files ls $node/trees | cut -f 1)
succeeds env CLOCK_SHIFT=100 estoraje-files put one $node/trees/1
run test "$(estoraje-files ls $node/trees | cut -f 1)" != "$before"
run prints 4 count_keys trees/
cp -r one mended && cp large mended && succeeds put mended mended
store mended/a=xy
fails 1 'checksum of .*mended/a is wrong' get mended fetched
fails 1 'checksum of .*mended/a is wrong' get mended/a fetched
succeeds put mended mended
delete_keys mended/sub/b
fails 1 'unfinished.*mended/sub/b is missing' get mended fetched
run test ! -e fetched
run prints '16777221 tree unfinished mended' listed mended
store "$(list_keys mended//sum | tail -n 1)=x"
delete_keys mended//tree
succeeds put mended mended
fetches mended mended
rm -r mended

begin "A file that changes during a put is named and not stored, and another tree takes the place"
cp -r one changing && cp large changing/z
before 'PUT changing//tree-' 'echo 2 >"$here/changing/sub/b"'
fails 1 'sub/b has changed' put changing changing
run prints '' list_keys changing/sub
is_refused 1 'changing is unfinished' get changing new
is_refused 1 'changing is unfinished' get changing/sub new
run prints '16777221 tree unfinished changing' listed ''
is_refused 1 'has a tree' put small changing
is_refused 1 'inside the tree' put small changing/new
succeeds put changing changing
fetches changing changing

step "That frees the files and the pieces of the cancelled tree, but no key that is not certainly its own"
succeeds remove changing
echo 3 >changing/c && echo 4 >changing/d
before 'PUT changing/$' 'exit 1'
fails 1 exited put changing changing
expire_locks
store changing/c=no changing/foreign=1
mkdir other && echo 5 >other/c
is_refused 1 'changing/c exists' put other changing
succeeds put two changing
fetches changing two
run prints 'changing/ changing/a changing/c changing/foreign' sh -c "curl -s '$node/?list' | grep -v //tree- | xargs"
run prints 1 count_keys changing//
rm -r changing other

step "rm spares the files of an inner tree that a lost claim names too"
succeeds put two lost/sub
printf 'estoraje tree 1 2 0\ndirectory sub\nfile sub/a 2 %s\nend\n' "$(sha256sum <two/a | cut -c 1-64)" >/run/list
run curl -f -T /run/list "$node/lost//tree-$(printf %032d-%016d 0 0)"
succeeds remove lost
run prints '' list_keys lost//
fetches lost/sub two

begin "No command deletes a key because its name looks like one of ours"
sha256sum -z small >/run/sidecar && sha256sum -z ./small >/run/dotted
store "results/$sum/20270110=1" "app/checksum=$sum 0000" logs//file-1=1 logs//tree-0=1 logs//lock-=1
run curl -f -T /run/sidecar $node/lib.tar.sha256 -T /run/dotted $node/lib.tgz.sha256
foreign=$(list_keys | xargs)
for key in results app logs; do is_refused 1 'is a folder' remove $key; done
for key in results app logs lib.tar lib.tgz; do
    for file in small large small large; do succeeds put $file $key; done
    succeeds remove $key
done
has_only "$foreign"
run prints '' listed ''

step "Nor the sums that a user has stored beside a tree, or inside it"
cp -r one summed && (cd one && sha256sum -z ./a) >/run/sums && (cd one/sub && sha256sum -z ./b) >summed/sub.sha256
succeeds put summed summed
run curl -f -T /run/sums $node/summed.sha256
succeeds put summed summed
run prints '74 tree complete summed' listed ''
succeeds remove summed
has_only "$foreign summed.sha256"
rm -r summed

# ---- Files.

begin "A small file is one plain key, and a final slash appends its name"
cp small 'a b.tar'
succeeds put 'a b.tar' tars/
succeeds put small ''
head -c 16M large >largest && succeeds put largest tars/
run prints 'small tars/a%20b.tar tars/largest' sh -c "curl -s '$node/?list' | xargs"
fetches tars/largest largest
succeeds remove tars/largest
is_refused 1 'nothing is stored' get tars/largest new
is_refused 1 'tars is a folder' get tars new
succeeds remove tars/largest
long=$(printf %01024d 0)
store slash=1 slash/=small "$long=small" a/../b=small
printf small >expected
for key in slash/ "$long" a/../b; do fetches "$key" expected; done
for path in small one; do is_refused 1 'exists already' get small $path; done
succeeds remove "$long"
run prints '' list_keys "$long"

step "A PATH with a final slash is a folder, and missing parents appear only with the result"
succeeds get small new/deep/
succeeds get small new/deeper/name
succeeds get tars/a%20b.tar new/
run sh -c 'cmp small new/deep/small && cmp small new/deeper/name && cmp small "new/a b.tar"'
rm -r new
is_refused 1 'nothing is stored' get absent new/deep/name
is_refused 1 'Not a directory' get small large/name
is_refused 2 'name of a file' get a/.. new/

step "get replaces no file that has appeared meanwhile, with or without hard links"
succeeds put one one
for key in small one; do
    for no_links in 0 1; do
        before "GET $key" 'echo mine >"$here/new"'
        fails 1 'new has appeared meanwhile' env NO_LINKS=$no_links estoraje-files get $node/$key new
        run prints mine cat new
        rm new
    done
done
NO_LINKS=1 fetches small small

step "A key that keeps changing gives one of its values"
(while [ ! -e /run/enough ]; do curl -s -d aaaa $node/latest -: -s -d bb $node/latest; done) &
eventually curl -f $node/latest
for _ in $(seq 20); do
    run get latest value
    run grep -xE 'aaaa|bb' value
    rm value
done
touch /run/enough && wait $!

begin "get and curl give the newest file, whatever its size"
succeeds put small image
succeeds put large image
run prints '' curl -s $node/image
fetches image large
run curl -f -T small $node/image
for key in image image/; do fetches $key small; done
run prints '6 file complete image' listed ''
succeeds put small image
has_only image
fetches image small

begin "A new version frees all but the one before, and the pieces of puts that were cancelled"
list_versions() { list_keys image//file- | cut -d / -f 1-3 | uniq; }
succeeds put large image
first=$(list_versions)
before 'PUT image/$' 'exit 1'
fails 1 'exited with 1' put larger image
run prints '16777217 file replacing image' listed ''
expire_locks
run prints '16777217 file complete image' listed ''
fetches image large
head -c 20M /dev/zero >zeros
for _ in once again; do
    succeeds put zeros image
    run prints 5 count_keys image
    fetches "$first" large
done
succeeds put larger image
run prints 5 count_keys image
is_refused 1 'does not have that version' get "$first" new
fetches image larger

step "A file that changes during its put stores no version"
before 'PUT image//lock' 'printf x | dd of="$here/zeros" bs=1 seek=17M conv=notrunc status=none'
fails 1 'zeros has changed' put zeros image
before 'PUT image//lock' 'echo >>"$here/zeros"'
fails 1 'zeros has changed' put zeros image
fetches image larger

step "get begins again if a put frees the pieces that it is about to fetch"
before 'GET image//file' "for file in zeros large; do estoraje-files put \"\$here/\$file\" $node/image >&2; done"
fetches image large

step "get notices a damaged or missing piece, and names the previous version"
piece=image/$(curl -s $node/image/ | awk '$1 == "file" { print $5 }')/0001
store "$piece=damage"
is_refused 1 'checksum .* is wrong' get image new
delete_keys "$piece"
is_refused 1 '0001 is missing' get image new
fetches "$(sed 's,.*previous version. http://[^/]*/,,' /run/reason)" zeros
run prints '16777217 file unfinished image' listed image
store image/foreign=1
succeeds remove image
has_only image/foreign
rm largest expected zeros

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
is_refused 1 'has a file or a key already' put one old/large
for key in old/tree/a old/tree/sub/large old/tree.sha256; do
    is_refused 1 'inside the tree' put small $key
    is_refused 1 'inside the tree' remove $key
done

step "Replacing an old file deletes what its checksum names, and an old layout comes last"
printf newer >expected && store old/small=newer
fetches old/small expected
succeeds put small old/small
run prints old/small list_keys old/small
succeeds put larger old/large
run prints '' list_keys old/large/checksum
put_old_file large old/large
fetches old/large larger
fetches old/tree/sub old/sub
fetches old/tree/sub/large large

step "rm removes the old layouts, with the pieces that they name"
older=old/large/$(sha256sum <larger | cut -c 1-64)
run prints 2 count_keys "$older"
delete_keys "$older"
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
run prints 1 grep -c '^trying again' /run/said
run is_same_tree old copy
expire_locks
succeeds estoraje-files rm $proxy/tree
expire_locks
run prints '' list_keys
rm -r old copy

step "But not for ever, and a refusal is not"
start_proxy 'http-request return status 503 content-type text/plain string "busy" if { path_beg /busy }
    http-request return status 507 content-type text/plain string "full" if { method PUT }'
is_refused 1 'busy: 503 busy' estoraje-files get $proxy/busy new
wrap_curl :
is_refused 1 '507 full' estoraje-files put small $proxy/new
run prints 1 grep -c PUT /run/calls
is_refused 1 '507 full' estoraje-files put one $proxy/new

begin "A proxy that merges slashes is named before anything is written, and passes plain keys"
cat >/run/nginx.conf <<END
pid /run/nginx.pid; daemon off; master_process off; events {}
http { access_log off; client_max_body_size 0; client_body_temp_path /run; proxy_temp_path /run;
    fastcgi_temp_path /run; uwsgi_temp_path /run; scgi_temp_path /run; proxy_http_version 1.1;
    server { listen 8003; location / { proxy_pass http://127.0.0.1:8000/; } location = /_health { return 403; } }
    server { listen 8004; location / { proxy_pass http://127.0.0.1:8000; } location = /_health { return 403; } } }
END
nginx -e /run/nginx.log -g 'user root root;' -c /run/nginx.conf &
nginx=$!
eventually curl -f localhost:8004/_ready
for path in one large; do
    is_refused 1 'merges the slashes' estoraje-files put $path localhost:8003/new
    succeeds estoraje-files put $path localhost:8004/$path
    is_refused 1 'merges the slashes' estoraje-files rm localhost:8003/$path
done
is_refused 1 'merges the slashes' estoraje-files get localhost:8003/large new
is_refused 1 'merges the slashes' estoraje-files put small localhost:8003/large
for port in 8003 8004; do
    succeeds sh -ec "estoraje-files put small localhost:$port/plain; estoraje-files get localhost:$port/plain new
        cmp small new; rm new; estoraje-files rm localhost:$port/plain"
done
succeeds sh -ec 'estoraje-files rm localhost:8004/one; estoraje-files rm localhost:8004/large'
has_only ''
kill $nginx && wait $nginx

step "get needs no right to read above its URL"
succeeds put one allowed/one
start_proxy 'http-request deny unless { path_beg /allowed/one }'
succeeds estoraje-files get $proxy/allowed/one new
rm -r new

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

begin "get trusts no file below a damaged list, and rm says that such files stay"
succeeds put one tree
curl -s $node/tree/ | head -n 2 >/run/list && run curl -f --data-binary @/run/list $node/tree/
is_refused 1 'the list of .*tree is cut off' get tree/a new
is_refused 1 'the list of .*tree is cut off' put one tree
store "$(list_keys tree//tree-)=damaged"
succeeds remove tree
run grep 'keys below .*tree/ stay' /run/said
has_only 'tree/a tree/sub/b'

begin "A plain key comes before a tree and its folders, and ls says that it hides the tree"
succeeds put one tree
run curl -f -T small $node/tree/sub -T small $node/tree
for key in tree tree/sub; do fetches $key small; done
succeeds estoraje-files ls $node
run grep 'plain key .*/tree hides' /run/said

begin "A put keeps the whole previous version in place of a broken one, and clears a restored claim"
succeeds put large image
whole=$(list_keys image//file | head -n 1)
succeeds put larger image
delete_keys "$(curl -s $node/image/ | sed -n 's,^file .* /,image//,p')/0000"
store "image//tree-$(printf %032d 0)=estoraje tree 1" image//lock-db-primary=1
run prints '16777217 file unfinished image' listed ''
cat large small >third && succeeds put third image
fetches "${whole%/0000}" large
run prints '' list_keys image//tree
run prints '16777223 file complete image' listed ''
rm third

begin "Nothing overwrites the list of an old file"
put_old_file large old
is_refused 1 'inside the file' put small old/checksum
is_refused 1 'inside the file' remove old/checksum

begin "A damaged list neither stops ls nor rm, and one of a later version hides no other"
succeeds put two lists/good
store "lists/huge/=estoraje tree 1 2 1.0
file f 99999999999999999999 $sum /sum-0
end" "lists/late/=estoraje file 1 2 99999999999999999999" 'lists/cut/=estoraje tree 1'
run prints '2 tree unfinished lists/huge 2 tree complete lists/good' sh -c \
    "estoraje-files ls $node 2>/dev/null | cut -f 2- | sed 's,http://$node/,,' | head -n 2 | xargs"
for key in huge late cut; do
    is_refused 1 'the list of' get lists/$key new
    succeeds remove lists/$key
done
store 'lists/later/=estoraje tree 2 2 1.0' 'lists/other/=estoraje tree 1x and more'
fails 1 'lists/later/ is from a later version' estoraje-files ls $node/lists
run prints 1 grep -c lists/good /run/said
for path in small large one; do is_refused 1 'later version' put $path lists/later; done
is_refused 1 'later version' remove lists/later
is_refused 1 'is a folder' remove lists/other

step "ls downloads no foreign value whole, and needs few processes for many trees"
delete_keys
sha256sum ./large ./larger ./small | cat - large | head -c 1M >/run/foreign
run curl -f --data-binary @/run/foreign "$node/{page/,page.sha256,page/checksum}"
succeeds put two many/0
curl -s $node/many/0/ >/run/list
run curl -f --data-binary @/run/list "$node/many/[1-150]/" -: -f --data-binary @two/a "$node/many/[1-150]/a"
wrap_curl 'printf "%s\n" "$config" | awk "/^globoff/ { range = 0 } /Range|^head$/ { range = 1 } /^url.*0\/page/ && !range" >>/run/whole'
succeeds estoraje-files ls $node
run prints 151 grep -c complete /run/said
run prints '' cat /run/whole
run test "$(grep -cx curl /run/calls)" -le 10

step "All steps have passed"
