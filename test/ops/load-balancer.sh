#!/bin/sh
# make test-load-balancer: Put HAProxy in front of the nodes, and secure the
# cluster, as the guide says.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
.ops/need.sh python3 || exit 1
NEEDS='haproxy openssl zsh ccache'
. test/support/machines.sh

# HAProxy runs on d, but at an address of its own.
balancer=10.0.0.5:8000
ip address add 10.0.0.5 dev lo && mkdir /run/d/etc/haproxy
sed -i "s/bind :8000/bind $balancer/" .ops/haproxy.cfg
on d 'make install'

status() { curl --no-progress-meter -o /dev/null -w '%{http_code}\n' "$@"; }
signal() { kill "-$1" "$(cat "/run/$2/var/estoraje.pid")"; }

# A node that is back gets requests only once HAProxy has noticed that.
balancer_has_all_nodes() {
    log=/run/d/var/haproxy.log
    prints "$(grep -c 'is DOWN' $log)" grep -c 'is UP' $log
}

step "The load balancer keeps a value's sandbox, and refuses removals however they are spelled, but no keys"
on d "echo 'ExecStart=haproxy -W -f /etc/haproxy/haproxy.cfg \$EXTRAOPTS' \
    >/etc/systemd/system/haproxy.service && touch /etc/default/haproxy"
on d "$(code 'install -y haproxy')"
eventually sh -c "curl -fI $balancer/key1 | grep '^content-security-policy: sandbox allow-scripts'"
delete() { status -X DELETE --request-target "$1" $balancer; }
for target in /_nodes/delete/.. /%5fnodes%2fdelete/x "http://$balancer/_nodes/delete/x"; do
    run prints 403 delete "$target"
done
run sh -c "curl -si -X DELETE $balancer/_nodes/delete/x | grep '^date: .* GMT.$'"
run prints 400 delete x:http://x/_nodes/delete/x
for target in /_NODES/delete/x /x/../_nodes/delete/x; do run prints 200 delete $target; done

# A later write on a connection passes through HAProxy twice, so each is sent twice.
step "A write without a length and an empty POST are refused, and an empty value is not"
twice() { status -o /dev/null "$@" "$balancer/{kept,kept}" | xargs; }
run prints '200 200' twice -d value
run prints '411 411' twice -X PUT -H 'TTL: 60'
run prints '411 411' twice -X POST
run prints '400 400' twice -X POST -H 'Content-Length: 0'
run prints '400 400' twice -X POST -H 'Transfer-Encoding: chunked' -H Content-Type: -d ''
run prints value curl -s $balancer/kept
run prints '200 200' twice -X PUT -H 'Content-Length: 0'
run prints '200 200' twice -d ''
run prints '' curl -s $balancer/kept

# start_balancer PORT NODE [VARIABLE=VALUE...]: Start one more load balancer, which
# leads to one node. It gets the users too, once the guide's steps have created them.
start_balancer() {
    sed "/server node[23]/d; s/node1:8000/$2/; s/$balancer/10.0.0.5:$1/; s/estoraje:8000/$1/" \
        .ops/haproxy.cfg >"/run/$1.cfg"
    [ ! -e /run/d/etc/haproxy/users ] || cat /run/d/etc/haproxy/users >>"/run/$1.cfg"
    port=$1
    shift 2
    env "$@" haproxy -db -f "/run/$port.cfg" >"/run/$port.log" 2>&1 &
    echo $! >"/run/$port.pid"
    eventually sh -c "cat /run/$port.log; curl -s 10.0.0.5:$port/_health; [ \$? != 7 ]"
}

# start_with_rules PORT NODE [VARIABLE=VALUE...]: Likewise, with the lines in /run/rules.
start_with_rules() {
    sed -i.plain '/^frontend/,/mode http/{/mode http/r /run/rules
}' .ops/haproxy.cfg
    start_balancer "$@"
    mv .ops/haproxy.cfg.plain .ops/haproxy.cfg
}

step "The load balancer works under any name, also in front of a node on loopback"
./estoraje -port 8100 -dataPath /run/alone 2>/dev/null &
alone=$!
eventually curl -f -d value 127.0.0.1:8100/key
start_balancer 8002 127.0.0.1:8100
run prints 403 status -H 'Host: store.example' 127.0.0.1:8100/key
run curl -fsS --fail-early -H 'Host: store.example' -d named '10.0.0.5:8002/key?[1-2]'
run prints named curl -s -H 'Host: store.example' 10.0.0.5:8002/key
run prints named curl -s --proxy 10.0.0.5:8002 store.example/key

step "The recipes' rules for HAProxy"
kill "$(cat /run/8002.pid)"
for text in 'beg /cache/' Allow-Origin txn.type max-age; do recipe "$text"; done >/run/rules
start_with_rules 8006 127.0.0.1:8100

# has_header PATH PATTERN
has_header() { curl -sI "10.0.0.5:8006/$1" | tr -d '\r' | grep -ix "$2"; }
run curl -fsS --fail-early -d x '10.0.0.5:8006/{cache/first,other,cache/later,cache%2Fb,%63ache/c,a.CSS,a.js,releases/1}'
run curl -f -H 'Content-Type: text/plain' -d x 10.0.0.5:8006/typed.html
run has_header cache/first 'TTL: 604[78]..'
for key in later b c; do run has_header cache/$key 'TTL: 604[78]..'; done
run sh -c '! curl -sI 10.0.0.5:8006/other | grep -i ^TTL'
run has_header other 'Access-Control-Allow-Origin: https://app.example.com'
run has_header other 'Access-Control-Expose-Headers: ETag, TTL'
run has_header a.CSS 'Content-Type: text/css'
run has_header a.js 'Content-Type: text/javascript'
run has_header typed.html 'Content-Type: text/plain'
run has_header other 'Content-Type: application/octet-stream'
run has_header releases/1 'Cache-Control: private, max-age=86400'
run has_header releases/absent 'Cache-Control: no-cache'
run has_header other 'Cache-Control: no-cache'
run sh -c "curl -si -X DELETE $balancer/_nodes/delete/x | grep -i '^cache-control: no-cache'"

# A client of HTTP/1.0 may end its side of the connection as soon as it has sent all.
step "A write whose client half-closes is not answered with an error"
run python3 -c "
import socket
for i in range(40):
    client = socket.create_connection(('10.0.0.5', 8000))
    client.sendall(b'PUT /half HTTP/1.0\r\nContent-Length: 1\r\n\r\nx')
    client.shutdown(socket.SHUT_WR)
    assert client.recv(12).endswith(b'200')"

step "With the environment of compose.yaml, it checks Host as that node does"
variables=$(sed -n '/^  haproxy:/,/^$/s/.*environment: {\(.*\)}/\1/p' .ops/compose.yaml |
    sed 's/: /=/g; s/,//g')
# shellcheck disable=SC2086 # This is a list.
start_balancer 8003 10.0.0.1:8000 $variables

# both_respond STATUS HOST...: An empty HOST makes curl leave the header out.
both_respond() {
    expected=$1
    shift
    for name; do
        run prints "$expected" status -H "Host:$name" 127.0.0.1:8100/key
        run prints "$expected" status -H "Host:$name" 10.0.0.5:8003/key1
    done
}
both_respond 200 '' localhost localhost:8000 haproxy a.localhost A.b.LOCALHOST:1 127.0.0.1:8000 \
    10.0.0.5 '[::1]:8000' '[::ffff:127.0.0.1]'
both_respond 403 evil.example evil.example:8000 evil. localhost.evil.example evil.notlocalhost \
    127.0.0.1.evil.example
run sh -c "curl -s -H 'Host: evil.example' 10.0.0.5:8003/key1 | grep 'use localhost'"
run curl -fsS --fail-early -d x '10.0.0.5:8003/composed?[1-2]'
kill $alone "$(cat /run/8003.pid)" "$(cat /run/8006.pid)"

# This load balancer leads only to a, so that one node gets all transfers.
step "Beside 25 slow transfers, another client writes and reads a large value"
start_balancer 8001 10.0.0.1:8000
narrow=10.0.0.5:8001
head -c 16M /dev/urandom >/run/huge && head -c 1M /dev/urandom >/run/large
eventually curl -fT /run/huge $narrow/huge
for i in $(seq 25); do
    case $((i % 3)) in
    0) status --limit-rate 1300k -T /run/huge $narrow/slow & ;;
    1) status --limit-rate 1300k -T - $narrow/slow </run/huge & ;;
    2) status --limit-rate 1300k $narrow/huge & ;;
    esac
done >/run/slow
sleep 3
run curl -fsS -m 3 -T /run/large $narrow/large
run sh -c "curl -sS -m 3 $narrow/large | cmp - /run/large"
eventually prints 25 grep -c 200 /run/slow
kill "$(cat /run/8001.pid)"

# This leaves out what an import changes: the checksums and the versions.
records() {
    curl -fsS "$balancer/_export?prefix=odd" >/run/export &&
        sed -E 's/^[0-9a-f]{8} ([0-9a-f]{8}) [-0-9a-f]{33}/\1/; s/, sum .*//' /run/export |
        LC_ALL=C sort | cksum
}
import() { curl -sS -w '%{http_code}' -T "$1" $balancer/_import; }

step "Odd keys, types, expiries, and empty and huge values go round"
run curl -f -H 'Content-Type: text/x; a="b c"' -H 'TTL: 9000' -d x "$balancer/odd%20%0A%FF%25/%2E%2E"
run curl -f -d '' $balancer/odd-empty
run curl -f -T /run/huge $balancer/odd-huge
before=$(records) || fail 'no export'
mv /run/export /run/backup
for source in /run/backup -; do
    run curl -f -X DELETE "$balancer/odd{%20%0A%FF%25/%2E%2E,-empty,-huge}"
    run prints "$(printf 'imported 3 keys\n200')" import $source </run/backup
    run prints "$before" records
done

step "A failed import keeps its status and its line"
head -c -1 /run/backup >/run/cut
for answer in '/run/cut imported 3 keys, but .* cut off' '/run/huge imported 0 keys, and stopped'; do
    import "${answer%% *}" >/run/answer 2>&1
    run sh -c "cat /run/answer && grep '^${answer#* }' /run/answer && grep -x 400 /run/answer"
done

# Begin a listing, and succeed if it has printed nothing after a second. Only
# requests that do not overlap are sure to take the nodes in turn.
listing_waits() {
    curl -sS "$balancer/?list&prefix=key" >/run/listed 2>&1 &
    sleep 1 && test ! -s /run/listed
}

step "A frozen node gets few writes, and a listing waits for it"
signal STOP b
eventually listing_waits
status -Z --parallel-immediate --parallel-max 8 -d x "$balancer/frozen[1-200]" >/run/statuses
run test "$(grep -c 200 /run/statuses)" -ge 194

# The uploads time out after 7 seconds, and the listing is older than they are.
step "Faulty clients and a node that dies take no other node out"
printf 'GET /key1 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nmalformed\r\n' >/run/request
run sh -c "curl -s telnet://$balancer </run/request | grep 'HTTP/1.1 400'"
status -Z --parallel-immediate -H 'Content-Length: 9' -d x "$balancer/stalled[1-12]" >/run/statuses
run prints 12 grep -c 504 /run/statuses
run test ! -s /run/listed
signal KILL b
eventually prints 200 grep -c ^key /run/listed
run curl -fsS --fail-early -d x "$balancer/after[1-200]"
run sh -c '! grep "node[13] is DOWN" /run/d/var/haproxy.log'
eventually is_healthy 'a b c'
eventually balancer_has_all_nodes

# The writes are chunked, so that the load balancer waits for b until we kill it.
step "Neither the load balancer nor curl repeats a write when its node dies"
curl -fsS --fail-early -H 'Transfer-Encoding: chunked' -d x \
    "$balancer/once?[1-1000000]" 2>/run/error &
eventually curl -f $balancer/once
signal STOP b
eventually sh -c 'curl -s 10.0.0.1:8000/_nodes_discovery | grep false'
signal KILL b
eventually grep 'error: 502' /run/error

step "A listing or an export that breaks off looks broken"
eventually is_healthy 'a b c'
run curl -fsS -Z -d x "10.0.0.1:8000/long/$(printf %01000d 0)[1-4000]"

# A listing of 4 MB must not fit into the buffers of the sockets on its way. The
# restart closes the connections whose buffers have grown already.
run sh -c 'echo 4096 131072 262144 | tee /proc/sys/net/ipv4/tcp_[rw]mem'
eventually balancer_has_all_nodes
on d 'systemctl restart haproxy'
eventually curl -f $balancer/key1
for url in "$balancer/?list" $balancer/_export; do
    eventually balancer_has_all_nodes
    for version in --http1.0 --http2-prior-knowledge; do
        run sh -c "! curl -f -o /dev/null $version '$url'"
    done

    # The client reads one line, and the rest only when the quorum is gone.
    curl -s -w '%{stderr}%{http_code} %{exitcode}' "$url" 2>/run/result |
        { read -r _ && on 'b c' 'systemctl stop estoraje' && cat >/dev/null; }
    run prints '200 18' cat /run/result
    on 'b c' 'systemctl start estoraje'
    eventually is_healthy 'a b c'
done

step "A reload with an unknown hostname does not stop the load balancer"
on d "sed -i.good 's/10.0.0.[1-3]:/unknown.invalid:/' /etc/haproxy/haproxy.cfg"
on d "$(code 'systemctl reload haproxy')"
eventually grep -E 'Loading failure|Proxy estoraje stopped' /run/d/var/haproxy.log
eventually curl -f $balancer/key1
on d 'mv /etc/haproxy/haproxy.cfg.good /etc/haproxy/haproxy.cfg'

step "Securing the cluster, with a # in each password"
on d "($(code 'userlist users' | sed 's/base32/& | sed s,.,a#,/')) >/run/users"
on d "$(code 'openssl req')"
eventually curl -k https://$balancer
cp /run/d/etc/haproxy/estoraje.crt .
run sh -c 'openssl x509 -in estoraje.crt -noout -text >/run/certificate'
run prints CA:FALSE grep -oE 'CA:(TRUE|FALSE)' /run/certificate
passwords=$(awk '$1 == "user" { print $2 "=" $4 }' /run/users)
statuses=$(code 'try()' | sed -n 's/^ *expected=\([0-9]*\).*/\1 \1/p')
run prints "$statuses" sh -c "$passwords; $(code 'try()')"
run prints "$statuses" paste_into_zsh "$passwords; $(code 'try()')"

draws_ring() {
    command -v chromium || return 0
    timeout 30 chromium --headless --no-sandbox --disable-gpu --ignore-certificate-errors --dump-dom \
        --virtual-time-budget=1000 "https://reader:$1@$balancer/?ring" >/run/shown
    grep '>All 32 partitions' /run/shown && prints 3 grep -c '<td>Ready' /run/shown
}

step "The ring page draws the cluster for a reader$(command -v chromium >/dev/null || echo ', skipped without chromium')"
eventually draws_ring "$(sh -c "$passwords; echo \$reader" | sed 's/#/%23/')"

step "The unit backs up the secured cluster, and only a writer can restore"
on e "make install; $(code 'enable --now estoraje-backup')"
on e "$passwords; $(code .netrc)"
on e "$(code 'restart estoraje-backup') | grep 'Z has [0-9]* keys$'"
eval "$passwords"

# as USER PASSWORD COMMANDS: Run them on e, with the recipe's settings for passwords.
as() {
    recipe 'password PASSWORD' | sed "s/writer/$1/; s/PASSWORD/$2/" >/run/e/.netrc
    enter e "$(recipe 'export CURL_CA_BUNDLE' | sed 's/[$]PWD/"&"/'); cd; $3"
}
mkdir /run/e/var/tmp
restore="estoraje-restore -exact -prefix key /var/lib/private/*/estoraje-2* https://$balancer"
run curl -f -d added 10.0.0.1:8000/key-added
as reader "${reader-}" "$restore" >/run/refusal 2>&1 && fail 'a reader can restore'
run grep '403 this user may only read' /run/refusal
as writer guess "$restore" >/run/refusal 2>&1 && fail 'a stranger can restore'
run grep '401.*netrc' /run/refusal
run as writer "${writer-}" "$restore | grep 'delete 1'"
run prints 404 status 10.0.0.1:8000/key-added

step "The recipes for polling, for deleting a prefix and for builds work there"
secured() { sed "s,=localhost:8000,=https://$balancer,; s,=10.0.0.1:8000,=https://$balancer,"; }
run curl -f -d 1 '10.0.0.1:8000/{settings,old/1,old/2}'
run as reader "${reader-}" "$(recipe etag-compare | secured) | grep changed"
run as writer "${writer-}" "prefix=old/; $(code list_keys | secured)"
run prints 404 status 10.0.0.1:8000/old/1
run as writer "${writer-}" "builds=https://$balancer/builds pointers=latest keep=0 days=0
    mkdir dist && for build in 1 2; do echo \$build >dist/a && $(recipe 'put dist "') || exit; done
    $(recipe 'days ago') && $(recipe 'mv -T') && grep 2 app/a"
run prints 404 status 10.0.0.1:8000/builds/1/a

step "Only a writer can store files there, and a reader can fetch them"
mkdir -p /run/e/html/guide && echo home >/run/e/html/index.html && echo inner >/run/e/html/guide/index.html
head -c 17M /dev/urandom >/run/e/html/large
publish=$(recipe 'put html' | sed 's,10.0.0.5,https://&,')
as reader "${reader-}" "$publish" >/run/refusal 2>&1 && fail 'a reader can store files'
run grep 403 /run/refusal
run as writer "${writer-}" "$publish"
run as reader "${reader-}" "estoraje-files get https://$balancer/site/docs-1.0 copy && diff -r html copy"

step "The web site has the passwords and no sandbox, only reads, and reaches no other key"
recipe 'frontend site' | sed 's/bind :8001/bind 10.0.0.5:8011/' >>/run/d/etc/haproxy/haproxy.cfg
on d "$(code 'systemctl reload haproxy')"
site=https://10.0.0.5:8011
visit() { curl -s --cacert estoraje.crt -u "writer:${writer-}" "$@"; }
eventually prints home visit $site/docs-1.0/
run prints inner visit "$site/docs-1.0/guide/?q=search"
run prints 401 status --cacert estoraje.crt $site/docs-1.0/
visit -I $site/docs-1.0/ >/run/headers
run sh -c 'grep "^HTTP/1.1 200" /run/headers && ! grep -i security-policy /run/headers'
for method in PUT POST DELETE; do
    run prints 405 visit -o /dev/null -w '%{http_code}' -X $method -d x $site/docs-1.0/index.html
done
for target in /../key1 /%2e%2e/key1 //key1 '/?list' /_export '/../?list' /_metrics $site/key1 '?list' key1 '*'; do
    visit -o /dev/null -w '%{http_code}' --request-target "$target" $site >/run/status
    run sh -c "echo '$target'; grep '^40[04]$' /run/status"
done

# In place of a node, another HAProxy responds with the number of passwords that it got.
step "No password reaches a node, with or without HTTPS, not even that of a later write"
cat >/run/witness.cfg <<END
listen witness
    mode http
    bind 127.0.0.1:8101
    http-request return content-type text/plain lf-string %[req.fhdr_cnt(authorization)]
END
run haproxy -D -f /run/witness.cfg -p /run/witness.pid
start_balancer 8004 127.0.0.1:8101
start_balancer 8005 127.0.0.1:8101 CERTIFICATE=/run/d/etc/haproxy/estoraje.crt
as_writer() { curl -s --cacert estoraje.crt -u "writer:${writer-}" "$@"; }
run prints 1 as_writer 127.0.0.1:8101
for url in http://10.0.0.5:8004 https://10.0.0.5:8005; do
    run prints 000 as_writer "$url/key?[1-3]"
    run prints 000 as_writer -d x "$url/key?[1-3]"
done
kill "$(cat /run/witness.pid)" "$(cat /run/8004.pid)" "$(cat /run/8005.pid)"

step "The access log has each request once, with its user, whose name stays text"
recipe log-format >/run/rules
start_with_rules 8007 10.0.0.1:8000 CERTIFICATE=/run/d/etc/haproxy/estoraje.crt
run as_writer -f -d x 'https://10.0.0.5:8007/logged?[1-3]'
run curl -s --cacert estoraje.crt -u "$(printf 'a"\nforged'):guess" https://10.0.0.5:8007/logged
eventually grep -F '"a\"\nforged" "GET /logged HTTP/1.1" 401' /run/8007.log
run prints 3 grep -c POST /run/8007.log
run prints 3 grep -c '^10.0.0.5 "writer" "POST /logged?. HTTP/1.1" 200' /run/8007.log
kill "$(cat /run/8007.pid)"

step "ccache has a port without a password, for its own keys and its own network alone"
recipe 'frontend ccache' >>/run/d/etc/haproxy/haproxy.cfg
on d "$(code 'systemctl reload haproxy')"
eventually prints 404 status 10.0.0.5:8080/ccache/absent
echo 'int value;' >value.c
for cache in first second; do
    run sh -c "CCACHE_DIR=/run/$cache $(recipe 10.0.0.5:8080) ccache gcc -c value.c"
done
run sh -c 'CCACHE_DIR=/run/second ccache --print-stats | grep "^direct_cache_hit.1$"'
run sh -c 'curl -sI "10.0.0.1:8000/$(curl -s "10.0.0.1:8000/?list&prefix=ccache/&limit=1")" | grep "^TTL: 604"'
run sh -c 'curl -sI 10.0.0.5:8080/ccache/absent | grep "^content-security-policy: sandbox.$"'
for target in /key1 '/?list' /_export /ccache/../key1 /ccache/%2e%2e/key1 '/ccache/a?list'; do
    run prints 403 status --request-target "$target" 10.0.0.5:8080
done
run prints 403 status --interface 127.0.0.1 10.0.0.5:8080/ccache/absent

# open_connection NAME USER:PASSWORD METHOD [USER:PASSWORD]: curl reads a key, and then
# waits for a pipe before it sends a second request on the same connection.
open_connection() {
    name=$1 user=$2 method=$3
    mkfifo "/run/$name.pipe"
    curl -fs --cacert estoraje.crt -u "$user" https://$balancer/key1 -o "/run/$name.first" \
        --next -s --cacert estoraje.crt -u "${4:-$user}" https://$balancer/key2 -o /dev/null \
        -T "/run/$name.pipe" -w '%{http_code} after %{num_connects} connects' \
        -X "$method" >"/run/$name.result" &
    eventually test -e "/run/$name.first"
}

# second_request_gets NAME STATUS
second_request_gets() {
    : >"/run/$1.pipe"
    eventually test -s "/run/$1.result"
    run prints "$2 after 0 connects" cat "/run/$1.result"
}

step "A reload leaves open connections to the users that stay, and shuts a removed one out"
open_connection write "writer:${writer-}" PUT
open_connection read "writer:${writer-}" GET
open_connection removed "reader:${reader-}" GET
open_connection added "reader:${reader-}" GET newcomer:secret
on d "echo 'user newcomer insecure-password secret' >>/etc/haproxy/users"
on d "sed -i '/user reader/d' /etc/haproxy/users && : >/var/haproxy.log"
on d "$(code 'systemctl reload haproxy')"
eventually grep 'Proxy estoraje stopped' /run/d/var/haproxy.log
second_request_gets write 200
second_request_gets read 200
second_request_gets removed 401
second_request_gets added 200

step "Going back in time keeps the clients away"
on d "$(code 'stop haproxy')"
run prints 7 curl -ks -w '%{exitcode}' https://$balancer

step "All steps have passed"
