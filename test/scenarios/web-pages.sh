#!/bin/sh
# Chromium visits pages that try to use a node. Only a page whose origin is in
# -allowOrigin can write or read. Files that were stored without a Content-Type
# are displayed instead of downloaded. No page can use the etcd sidecar.
. test/lib/scenario.sh
. test/lib/browser.sh

# Nodes 2 and 3 only serve pages, each from its own origin.
STORE=http://$(url 1)
ALLOWED_SITE=http://$(url 2)
OTHER_SITE=http://$(url 3)

# A PNG of three by two pixels.
PICTURE=iVBORw0KGgoAAAANSUhEUgAAAAMAAAACCAIAAAASFvFNAAAAEElEQVR4nGP4z8AAQQxwFg
PICTURE=${PICTURE}BB0gX7h/C5SAAAAABJRU5ErkJggg==

# visit SITE HTML
visit() {
    curl --fail -H 'Content-Type: text/html' -d "$2" "$1/page" ||
        fail "could not store a page on $1"
    browser_open "$1/page"
}

# expect_greeting VALUE
expect_greeting() {
    expect_status 200 "$STORE/greeting"
    if [ "$(cat "$dir/body")" != "$1" ]; then
        fail "the greeting is '$(cat "$dir/body")' instead of '$1'"
    fi
}

check_other_site() {
    visit "$OTHER_SITE" "<form method=post enctype=text/plain
        action=$STORE/greeting><input name=all value=lost></form>"
    browser_run "document.forms[0].submit()"
    wait_for 30 "the form to be rejected or applied" has_handled_form
    expect_greeting hello
    wait_for_text "-allowOrigin"

    # In the mode no-cors, a script can send a POST without a preflight.
    visit "$OTHER_SITE" "<p>Another site"
    browser_run "return fetch('$STORE/greeting',
        {method: 'POST', mode: 'no-cors', body: 'lost'}).then(() => true)"
    expect_greeting hello
    page_satisfies "fetch('$STORE/greeting').then(() => false, () => true)" ||
        fail "a script from another site can read a key"
}

# A WebSocket is exempt from CORS, and a POST in the mode no-cors takes effect
# although the page cannot read the response.
check_sidecar() {
    sidecar=$(host 1):2379
    visit "$OTHER_SITE" "<p>Another site"
    page_satisfies "new Promise(resolve => {
        const socket = new WebSocket('ws://$sidecar/v3/kv/range');
        socket.onopen = () => resolve(false);
        socket.onerror = () => resolve(true);
    })" || fail "a script can open a WebSocket to the sidecar"
    browser_run "return fetch('http://$sidecar/v3/kv/put', {method: 'POST',
        mode: 'no-cors', body: JSON.stringify({key: 'YQ=='})})
        .then(() => true, () => true)"
    expect_status 200 --http1.0 -H Host: -d '{"key": "YQ=="}' \
        "$sidecar/v3/kv/range"
    not grep -q kvs "$dir/body" || fail "a script can write to the sidecar"
}

has_handled_form() {
    curl "$STORE/_metrics" | grep -qE 'code="(204|403)"'
}

check_allowed_site() {
    visit "$ALLOWED_SITE" "<p>An allowed site"
    page_satisfies "(async () => {
        const url = '$STORE/greeting';
        const etag = (await fetch(url)).headers.get('ETag');
        const put = body =>
            fetch(url, {method: 'PUT', body, headers: {'If-Match': etag}});
        const first = await put('welcome'), second = await put('too late');
        return first.status == 204 && second.status == 412 &&
            ![null, etag].includes(first.headers.get('ETag'));
    })()" || fail "a script from an allowed site cannot use If-Match"
    expect_greeting welcome

    page_satisfies "(async () => {
        const part = await fetch('$STORE/greeting',
            {headers: {Range: 'bytes=0-2'}});
        const keys = await (await fetch('$STORE/?list&prefix=gr')).text();
        const deletion = await fetch('$STORE/greeting', {method: 'DELETE'});
        return part.headers.get('Content-Range') == 'bytes 0-2/7' &&
            keys.trim() == 'greeting' && deletion.status == 204;
    })()" || fail "a script from an allowed site cannot use the whole API"
}

check_picture() {
    browser_open "$STORE/cat.png"
    page_satisfies "document.images[0].naturalWidth == 3" ||
        fail "the browser does not display a PNG that curl -T has stored"
}

start_browser
start_node 1 -partitions 4 -allowOrigin "$ALLOWED_SITE" \
    -initialCluster "n1=http://$(host 1):2380"
start_node 2 -partitions 4
start_node 3 -partitions 4
for node in 1 2 3; do
    wait_until_ready $node
done
echo "$PICTURE" | base64 -d >"$dir/cat.png"
expect_status 201 -T "$dir/cat.png" "$STORE/cat.png"
expect_status 201 -d hello "$STORE/greeting"

check_other_site
check_sidecar
check_allowed_site
check_picture
pass "only the allowed site could use the node, and the picture was displayed"
