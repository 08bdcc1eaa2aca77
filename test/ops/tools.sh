#!/bin/sh
# make test-tools: Run each row of the recipes' table "Tools that work unchanged".
# Each tool sees a value change, and must not go on with the old one. Then resume
# downloads, and try the slips with which real clients would destroy or leak a value.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.

# These four do not work if they are merely unpacked, so we cannot fetch them.
.ops/need.sh http:httpie nix:nix-bin pip:python3-pip chromium || exit 1
NEEDS='ccache rclone wget aria2c:aria2'
. test/support/sandbox.sh

# pip trusts localhost anyway, so the node has another address.
export NODE=10.0.0.1:8000 URL=http://10.0.0.1:8000
ip address add 10.0.0.1 dev lo
./estoraje -host 10.0.0.1 -dataPath /run/data 2>/dev/null &
eventually curl -f $URL/_health

# use TEXT [SED_SCRIPT]: Run the recipes' command with that text, and fill in its blanks.
use() { run sh -c "$(recipe "$1" | sed "${2-}")"; }

try_ccache() {
    echo "char version[] = \"$1\";" >value.c
    for cache in first second; do
        export CCACHE_DIR="/run/$cache-$1"
        use 'ccache gcc' s/FILE/value.c/
        run grep -F "$1" value.o
        rm value.o
    done
    run sh -c 'ccache --print-stats | grep "^direct_cache_hit.1$"'
}

# As under cron, its input is not a terminal.
try_HTTPie() {
    run curl -f -d "version=$1" $URL/value
    use URL/KEY 's/KEY/value >fetched/' </dev/null
    run prints "version=$1" cat fetched
    run prints "version=$1" curl -s $URL/value
}

try_Nix() {
    export NIX_CONFIG='experimental-features = nix-command
        store = /run/nix
        build-users-group ='
    echo "$1" >value
    path=$(nix-store --add value)
    use 'nix copy' "s,STORE_PATH,$path,"
    run prints "$1" nix store cat --store $URL/nix "$path"
}

# A wheel is a zip file with a module and three files about it.
try_pip() {
    wheel=value-$1-py3-none-any.whl about=value-$1.dist-info
    mkdir "$about" && touch "$about/RECORD" && echo "version = '$1'" >value.py
    printf 'Metadata-Version: 2.1\nName: value\nVersion: %s\n' "$1" >"$about/METADATA"
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\n' >"$about/WHEEL"
    run python3 -m zipfile -c "$wheel" value.py "$about"
    run curl -f -T "$wheel" $URL/simple/value/
    run curl -f -H 'Content-Type: text/html' -d "<a href='$wheel'>$wheel</a>" $URL/simple/value/
    export PIP_TARGET="/run/pip-$1" PIP_DISABLE_PIP_VERSION_CHECK=1
    use 'pip install' s/NAME/value/
    run cmp value.py "$PIP_TARGET/value.py"
}

try_rclone() {
    run curl -f -d "version=$1" $URL/value
    use copyto 's/KEY/value/; s/FILE/fetched/'
    run prints "version=$1" cat fetched
}

tools=$(sed -n '/^### Tools/,/^### ccache/s/^| \([^ ]*\) |.*`.*/\1/p' .ops/RECIPES.md)
run test -n "$tools"
for tool in $tools; do
    step "$tool"
    run command -v "try_$tool"
    for version in 1.4.2 1.4.3; do "try_$tool" $version; done
done

step "ccache with two nodes keeps its cache while the first is frozen or dead"
etcd --data-dir /run/etcd >/dev/null 2>&1 &
for port in 8203 8202 8201; do
    ./estoraje -name n$port -port $port -dataPath /run/n$port -etcd http://127.0.0.1:2379 2>/dev/null &
done
eventually prints 3 sh -c 'curl -s localhost:8202/_nodes_discovery | grep -o Ready | wc -l'
eventually prints 3 sh -c "curl -s 'localhost:[8201-8203]/_ready' | grep -cx ok"
two_nodes=$(recipe URL2)

# compile SETTING: Begin with an empty local cache. Fail unless there is a hit within nine seconds.
compile() {
    CCACHE_DIR=$(mktemp -d) URL=http://127.0.0.1:8201 URL2=http://127.0.0.1:8202 sh -c "
        $1 timeout 9 ccache gcc -c value.c && ccache --print-stats | grep '^direct_cache_hit.1$'"
}
compile "$two_nodes" >/dev/null
run compile "$two_nodes"
kill -STOP $!
run compile "$(echo "$two_nodes" | sed "s,/ccache,&$(recipe operation-timeout),g")"
kill -KILL $!
run compile "$two_nodes"

# The two versions have the same length, so that only their tags tell them apart.
head -c 16M /dev/urandom >first && head -c 16M /dev/urandom >second
store() { run curl -f -T "$1" $URL/img/ring.png; }

# Each of these commands goes on with the file ring.png.
for client in 'curl -fsS -C - -O' 'wget -c' 'aria2c -c'; do
    step "$client resumes with If-Match, and would splice two versions without it"
    store first
    condition="--header 'If-Match: $(curl -sI -o /dev/null --etag-save - $URL/img/ring.png)'"
    head -c 4M first >ring.png
    run sh -c "$client $condition $URL/img/ring.png"
    run cmp ring.png first

    store second
    head -c 4M first >ring.png
    run sh -c "! $client $condition $URL/img/ring.png"
    run prints 4194304 stat -c %s ring.png
    run sh -c "$client $URL/img/ring.png"
    run sh -c '{ head -c 4M first && tail -c 12M second; } | cmp - ring.png'
done

step "Without -I and a terminal, HTTPie sends an empty POST, which leaves the value"
run curl -f -d kept $URL/source
run sh -c ": | http --headers $URL/source | grep '^HTTP/1.1 400'"
run prints kept curl -s $URL/source

step "A PUT with only a TTL leaves the value, and does not make it expire"
run prints 411 curl -s -o /dev/null -w '%{http_code}' -X PUT -H 'TTL: 60' $URL/source
run prints kept curl -s $URL/source
run sh -c "! curl -sI $URL/source | grep ^TTL"

# To rclone, "files" is a bucket. It must not try to create that.
step "An S3 client's copy and rename fail, and leave the source and the target"
export RCLONE_S3_PROVIDER=Other RCLONE_S3_ENDPOINT=$URL RCLONE_S3_NO_CHECK_BUCKET=true
run curl -f -d source $URL/files/source
run curl -f -d 'old target' $URL/files/target
for action in copyto moveto; do
    rclone --retries 1 --low-level-retries 1 $action :s3:files/source :s3:files/target 2>/run/error
    run test $? != 0
    run sh -c 'cat /run/error && grep -q "status code: 501" /run/error'
    run prints source curl -s $URL/files/source
    run prints 'old target' curl -s $URL/files/target
done

# browse URL: Print the page after its scripts have run. evil.example is 127.0.0.1.
browse() {
    timeout 60 chromium --headless --no-sandbox --disable-gpu --dump-dom \
        --host-resolver-rules='MAP evil.example 127.0.0.1' "$1" 2>/dev/null
}

./estoraje -port 8100 -dataPath /run/loopback 2>/dev/null &
eventually curl -f -d 'document.write("secret" + 1)' 127.0.0.1:8100/setting

step "A page of another origin can run a value only if that is stored as a script"
run curl -f -H 'Content-Type: text/javascript' -d 'document.write("public" + 2)' 127.0.0.1:8100/script
printf '<script src="http://127.0.0.1:8100/%s"></script>' setting script >page
run curl -f -H 'Content-Type: text/html' -T page 127.0.0.1:8100/page
browse http://localhost:8100/page >shown
run grep public2 shown
run sh -c '! grep secret1 shown'

step "A foreign name that resolves to loopback gets no page"
browse http://evil.example:8100/page >shown
run grep 'no foreign name' shown

step "All steps have passed"
