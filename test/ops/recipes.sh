#!/bin/sh
# make test-recipes: Publish and fetch trees and large files, as .ops/RECIPES.md says.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS=zsh
. test/support/sandbox.sh

publish_tree=$(recipe '-T "$work/sums"')
fetch_tree=$(recipe --create-dirs)
publish_file=$(recipe 'split -b')
fetch_file=$(recipe 'the checksum is wrong')
resume=$(recipe If-Match:)
back_up=$(recipe 'estoraje-backup .')

./estoraje -dataPath /run/data 2>/dev/null &
eventually curl -f localhost:8000/_health
cp .ops/estoraje-backup /run/bin
mkdir /run/work /run/temporary && cd /run/work || exit 1
export TMPDIR=/run/temporary

# succeeds SHELL VARIABLES BLOCK; fails SHELL VARIABLES BLOCK
ends_with() {
    paste_into "$2" "$3
$4
echo ended with \$?" >/run/pasted 2>&1
    run sh -c "cat /run/pasted && grep -a 'ended with $1' /run/pasted"
    run prints '' ls -A $TMPDIR
}
succeeds() { ends_with 0 "$@"; }
fails() { ends_with '[1-9]' "$@"; }

snapshot() { find . -type f -exec cksum {} + -o -print | sort && curl -s localhost:8000/_export | sort | cksum; }

# is_refused VARIABLES BLOCK: In each shell, the block fails and changes no file and no key.
is_refused() {
    before=$(snapshot)
    for shell in bash dash zsh; do fails $shell "$@"; done
    run prints "$before" snapshot
}

# break_curl PATTERN: From now on, curl fails if its arguments match the pattern.
break_curl() {
    rm -f /run/bin/curl && hash -r
    printf '#!/bin/sh\ncase "$*" in %s) exit 7 ;; esac\nexec %s "$@"\n' "$1" "$(command -v curl)" >/run/curl
    chmod +x /run/curl && mv /run/curl /run/bin
}
mend_curl() { rm /run/bin/curl && hash -r; }

step "A tree with odd names goes round, in each shell"
mkdir -p 'my tree/a b/.hidden' 'my tree/-dash' 'my tree/x..y'
for name in 'a b/c d' 'a b/.hidden/.rc' -dash/-f - '100%25' '[1-2]{a,b}' '#1?x=y&z+' "\"'\\\$(id)\`" \
    "$(printf 'line\nbreak\t\001')" "$(printf 'caf\303\251 \351\377')" x..y/... ' edges ' _import; do
    printf '%s' "$name" >"my tree/$name"
done
: >'my tree/empty'
head -c 16M /dev/urandom >'my tree/largest'
for shell in bash dash zsh; do
    succeeds $shell "tree='my tree' url=localhost:8000/$shell" "$publish_tree"
    succeeds $shell "tree='copy of it/' url=localhost:8000/$shell" "$fetch_tree"
    run diff -r 'my tree' 'copy of it'
    rm -r 'copy of it'
done
run prints 'a b/c d' curl -s 'localhost:8000/zsh/a%20b/c%20d'
rm 'my tree/largest'

step "A tree is never published over another, at the top, or without files"
mkdir nothing
is_refused "tree='my tree' url=localhost:8000/dash" "$publish_tree"
is_refused "tree='my tree' url=localhost:8000/" "$publish_tree"
is_refused 'tree=nothing url=localhost:8000/new' "$publish_tree"

step "A slash after the URL and a dash before the name do no harm"
succeeds dash 'tree=-copy url=localhost:8000/dash/' "$fetch_tree"
rm ./-copy/largest && mv ./-copy copy
run diff -r 'my tree' copy

step "A tree that is half published, damaged or hostile is not fetched"
break_curl '*empty*'
fails dash "tree='my tree' url=localhost:8000/half" "$publish_tree"
mend_curl
is_refused 'tree=new url=localhost:8000/half' "$fetch_tree"
run curl -f -d damage localhost:8000/dash/empty
is_refused 'tree=new url=localhost:8000/dash' "$fetch_tree"
run curl -f -d hostile localhost:8000/hostile/.%2F..%2F..%2Fescaped
printf '%064d  ./../../escaped\0' 0 >/run/sums
run curl -f -T /run/sums localhost:8000/hostile.sha256
is_refused 'tree=new url=localhost:8000/hostile' "$fetch_tree"

step "A file of 100 MB goes round, and so does a smaller one at the same URL"
for round in bash:100000000 dash:40000000 dash:0 zsh:1; do
    head -c "${round#*:}" /dev/urandom >'my file'
    succeeds "${round%:*}" "file='my file' url=localhost:8000/image" "$publish_file"
    succeeds "${round%:*}" "file='my copy' url=localhost:8000/image" "$fetch_file"
    run cmp 'my file' 'my copy'
    rm 'my copy'
done

step "While a file is half published, readers get the version before it"
head -c 20000000 /dev/urandom >newer
break_curl '*checksum*'
fails dash 'file=newer url=localhost:8000/image' "$publish_file"
mend_curl
succeeds dash 'file=older url=localhost:8000/image' "$fetch_file"
run cmp 'my file' older

step "A file with a piece that is missing or damaged is not fetched"
succeeds dash 'file=newer url=localhost:8000/image' "$publish_file"
piece=localhost:8000/image/$(sha256sum <newer | cut -c 1-64)/0001
curl -s 'localhost:8000/?list&sizes' | awk '$1 > 1000 { print "localhost:8000/" $2 }' |
    grep -v "${piece%/*}" | xargs curl -s -X DELETE
rm newer
run curl -f -d damage "$piece"
is_refused 'file=new url=localhost:8000/image' "$fetch_file"
run curl -f -X DELETE "$piece" "${piece%1}0"
is_refused 'file=new url=localhost:8000/image' "$fetch_file"

step "No recipe does anything without its variables, its input or its server"
for block in "$publish_tree" "$fetch_tree" "$publish_file" "$fetch_file" "$resume"; do
    is_refused 'url=localhost:8000/bash' "$block"
    is_refused 'tree=copy file=older' "$block"
    is_refused 'tree=copy file=older url=localhost:1/x' "$block"
    is_refused 'tree=no/such file=no/such url=localhost:8000/bash' "$block"
done

step "No recipe overwrites a file or a directory"
succeeds dash 'file=older url=localhost:8000/small' "$publish_file"
is_refused 'tree=copy url=localhost:8000/bash' "$fetch_tree"
is_refused 'file=older url=localhost:8000/small' "$fetch_file"
is_refused 'file=older url=localhost:8000/bash/_import' "$resume"

step "Each backup is a new file"
succeeds dash '' "$back_up"
succeeds dash '' "$back_up"
run prints 2 sh -c 'grep -al "^end of the export" estoraje-* | wc -l'

step "All steps have passed"
