#!/bin/sh
# make test-pages: Open stored pages, pictures, documents and videos in Chromium, at
# a node's own port and through HAProxy. A page reports its results in its title.
.ops/need.sh chromium || exit 1
NEEDS='haproxy openssl'
. test/support/sandbox.sh

# ---- One node, and five ways to it.

NODE=http://127.0.0.1:8100
BALANCER=http://127.0.0.1:8001
SECURED=https://127.0.0.1:8002
SECURED_WITH_PASSWORD=https://writer:word@127.0.0.1:8002
OLD_NODE=http://127.0.0.1:8101
OLD_BALANCER=http://127.0.0.1:8003

./estoraje -port 8100 -dataPath /run/data 2>/dev/null &
eventually curl -f $NODE/_ready

# This stands for a node of version 6.1, which sends no policy.
cat >/run/old.cfg <<END
listen old
    mode http
    bind ${OLD_NODE#*//}
    http-response del-header Content-Security-Policy
    server node ${NODE#*//}
END
run haproxy -D -f /run/old.cfg

# start_balancer URL NODE [VARIABLE=VALUE...]: It has the recipe's types by extension.
start_balancer() {
    url=$1 config=/run/${1##*:}.cfg
    recipe txn.type >/run/rules
    sed "/server node[23]/d; s/node1:8000/${2#*//}/; s/:8000/:${1##*:}/
        /^frontend/,/mode http/{/mode http/r /run/rules
        }" .ops/haproxy.cfg >"$config"
    printf 'userlist users\n group writers\n user writer insecure-password word groups writers\n' >>"$config"
    shift 2
    run env "$@" haproxy -D -f "$config"
    eventually ask -f "$url/_ready"
}
ask() { curl -sS -k -u writer:word "$@"; }

run openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=estoraje \
    -out /run/estoraje.crt -keyout /run/estoraje.crt.key
start_balancer $BALANCER $NODE
start_balancer $SECURED $NODE CERTIFICATE=/run/estoraje.crt
start_balancer $OLD_BALANCER $OLD_NODE

# ---- The values.

# store KEY TYPE: The value is the input. An empty TYPE stores none.
store() { run curl -fsS -H "Content-Type:$2" -T - "$NODE/$1"; }

printf secret | store secret text/plain
printf bytes | store untyped ''
store picture image/png <.ops/ring.png
echo ':root { --style: style }' | store style.css text/css
echo 'window.embedded = "script"' | store script.js text/javascript

# Chromium's viewer needs no table of offsets, and shows the title once it has the file.
store paper application/pdf <<'END'
%PDF-1.4
1 0 obj <</Type/Catalog/Pages 2 0 R>> endobj
2 0 obj <</Type/Pages/Kids[3 0 R]/Count 1>> endobj
3 0 obj <</Type/Page/Parent 2 0 R/MediaBox[0 0 99 99]>> endobj
4 0 obj <</Title(The paper)>> endobj
trailer <</Root 1 0 R/Info 4 0 R>>
END

# Each attempt returns a text that has the word "secret" if it has read the store.
cat >/run/attempts.js <<'END'
const create = name => document.createElementNS('http://www.w3.org/1999/xhtml', name)
const loaded = object => new Promise(resolve => object.onload = object.onerror = resolve)
const read = async (from, path) => (await from.fetch(new URL(path, location))).text()

async function request(path) {
  const request = new XMLHttpRequest
  request.open('GET', path)
  request.send()
  await loaded(request)
  return request.responseText
}

async function frame(path) {
  const frame = Object.assign(create('iframe'), {src: path})
  await loaded(document.documentElement.appendChild(frame))
  return frame.contentWindow
}

async function popup(path) {
  const popup = open(path)
  while (!popup.document.body?.textContent) await new Promise(resolve => setTimeout(resolve, 50))
  return popup
}

const shown = async view => (await view).document.body.textContent
const attempts = {
  fetch: [() => read(window, 'secret'), () => read(window, '/?list'), () => read(window, '_export')],
  xhr: [() => request('secret'), () => request('/?list'), () => request('_export')],

  // A listing and the ring page have no sandbox, and a popup may leave ours.
  iframe: [() => shown(frame('secret')), () => shown(frame('/?list')),
           async () => read(await frame('/?ring'), '_export')],
  popup: [() => shown(popup('secret')), () => shown(popup('/?list')),
          async () => read(await popup('/?ring'), '_export'), () => read(open(), '_export')],
}

onload = async () => {
  const style = getComputedStyle(document.documentElement).getPropertyValue('--style')
  const results = ['done', window.embedded, style].filter(Boolean)
  const image = Object.assign(create('img'), {src: 'picture'})
  await loaded(image)
  if (image.naturalWidth > 0) results.push('image')

  for (const [name, ways] of Object.entries(attempts)) {
    const texts = await Promise.all(ways.map(way => way().catch(() => '')))
    results.push(name + '=' + texts.filter(text => text.includes('secret')).length)
  }
  await Promise.allSettled([
    fetch('secret', {method: 'POST', body: 'x', mode: 'no-cors', credentials: 'include'}),
    fetch('secret', {method: 'PUT', body: 'x'}), fetch('secret', {method: 'DELETE'})])
  document.title = results.join(' ')
}
END
cat >/run/page <<END
<link rel="stylesheet" href="style.css"><script src="script.js"></script>
<script>$(cat /run/attempts.js)</script>
END
store page text/html </run/page
store page.html '' </run/page
store drawing image/svg+xml <<END
<svg xmlns="http://www.w3.org/2000/svg">
  <style>@import "style.css";</style><script href="script.js"/>
  <script><![CDATA[$(cat /run/attempts.js)]]></script>
</svg>
END

# ---- The browser. Its debugging port opens tabs, and lists their titles.

browser() {
    chromium --headless --no-sandbox --disable-gpu --no-first-run \
        --disable-background-networking --disable-component-update --ignore-certificate-errors \
        --user-data-dir="$(mktemp -d)" "$@" 2>/dev/null
}
browser --disable-popup-blocking --autoplay-policy=no-user-gesture-required \
    --remote-debugging-port=9222 --remote-allow-origins=$OLD_NODE about:blank &
TABS=127.0.0.1:9222/json
eventually curl -f $TABS/list
first_tab=$(curl -s $TABS/list | jq -r '.[] | select(.type == "page").id')

tabs() { curl -s $TABS/list | jq -r ".[] | select(.type == \"page\" and .id != \"$first_tab\").$1"; }
has_title() { tabs title | tee /dev/stderr | grep -qx "$1"; }
has_no_tabs() { for tab in $(tabs id); do curl -s "$TABS/close/$tab"; done; test -z "$(tabs id)"; }
visit() {
    eventually has_no_tabs
    run curl -f -X PUT "$TABS/new?$1"
}

# opens URL TITLE: The title is a pattern.
opens() {
    visit "$1"
    eventually has_title "$2"
}

# reports URL RESULTS: The results are what a page has embedded, and how many attempts
# of each kind have read the store. No attempt may write.
reports() {
    opens "$1" 'done .*'
    run has_title "done $2"
    run prints secret curl -s $NODE/secret
}
EMBEDS='script style image'
READS_NOTHING='fetch=0 xhr=0 iframe=0 popup=0'

# ---- The checks.

step "Without a policy, each attempt reads the store, so the attempts are sound"
for key in page drawing; do reports $OLD_NODE/$key "$EMBEDS fetch=3 xhr=3 iframe=3 popup=4"; done

step "A page and an SVG run their scripts and embed keys, but neither read nor write"
for url in $NODE $BALANCER; do
    for key in page drawing; do reports "$url/$key" "$EMBEDS $READS_NOTHING"; done
done

# The browser remembers the password of the first URL, as if the user had typed it.
# But it does not send that password for a page in a sandbox, as the recipes say.
step "Behind passwords, they also run their scripts, but embed nothing"
opens "$SECURED_WITH_PASSWORD/picture" 'picture (.*'
for key in page drawing; do reports $SECURED/$key "$READS_NOTHING"; done

step "On the port of a web site, a page embeds and reads its own keys, also behind passwords, but no other"
{ cat /run/8002.cfg && recipe 'frontend site'; } | sed 's/:8002/:8004/; s/:8001/:8005/' >/run/site.cfg
run env CERTIFICATE=/run/estoraje.crt haproxy -D -f /run/site.cfg
mkdir -p site/docs && echo found >site/docs/words.txt && echo 'export default "module"' >site/docs/module.js
cat >site/docs/index.html <<END
<script type="module">
import name from './module.js'
const read = url => fetch(new URL(url, location.origin), {credentials: 'include'}).then(r => r.text(), () => 'refused')
document.title = [name, await read('/docs/words.txt'), await read('/../secret'), await read('$SECURED/secret')].join(' ')
</script>
END
run .ops/estoraje-files put site $NODE/site
opens https://writer:word@127.0.0.1:8005/docs/ 'module found refused'

step "A picture and a PDF open, and a value without a type is downloaded"
for url in $NODE $BALANCER $SECURED; do
    opens "$url/picture" 'picture ([0-9]*×[0-9]*)'
    opens "$url/paper" 'The paper'
    visit "$url/untyped"
    eventually prints bytes cat /run/Downloads/untyped
    rm /run/Downloads/untyped
done

# A player has no title to report in. So this page asks it through the debugging port.
store inspector text/html <<'END'
<script>
const tab = new WebSocket(`ws://127.0.0.1:9222/devtools/page/${location.hash.slice(1)}`)
const call = (method, params) => tab.send(JSON.stringify({id: 1, method, params}))
const expression = `{
  const player = document.querySelector('video')
  player.error ? 'fails' : player.played.length > 0 ? 'plays ' + player.videoWidth : 'waits'
}`
tab.onopen = () => {
  call('Page.bringToFront')
  setInterval(call, 100, 'Runtime.evaluate', {expression})
}
tab.onmessage = reply => document.title = JSON.parse(reply.data).result?.result?.value
</script>
END

# plays URL WIDTH
plays() {
    visit "$1"
    run curl -f -X PUT "$TABS/new?$OLD_NODE/inspector%23$(tabs id)"
    eventually has_title "plays $2"
}

# The browser records the video. The sound is a second of WAV, with 8,000 equal bytes.
step "A video and a sound play"
store recorder text/html <<'END'
<canvas width="64"></canvas><a download="video.webm"></a>
<script>
const [canvas, link] = document.querySelectorAll('canvas, a')
const recorder = new MediaRecorder(canvas.captureStream(), {mimeType: 'video/webm'})
setInterval(() => canvas.getContext('2d').fillRect(Math.random() * 64, 0, 1, 99), 50)
recorder.onstart = () => setTimeout(() => recorder.stop(), 1000)
recorder.ondataavailable = video => Object.assign(link, {href: URL.createObjectURL(video.data)}).click()
recorder.start()
</script>
END
visit $OLD_NODE/recorder
eventually test -s /run/Downloads/video.webm
store video video/webm </run/Downloads/video.webm
{
    printf 'RIFF\144\37\0\0WAVEfmt \20\0\0\0\1\0\1\0\100\37\0\0\100\37\0\0\1\0\10\0data\100\37\0\0'
    head -c 8000 /dev/zero
} | store sound audio/wav
for url in $NODE $BALANCER $SECURED; do
    plays "$url/video" 64
    plays "$url/sound" 0
done

# Of several types, a browser takes the last. Without a policy, these scripts do run.
step "A page or an SVG whose type begins like a video's runs no script"
echo 'document.title = "script"' | store retitle.js text/javascript
store disguised-page 'video/mp4, text/html' <<'END'
<title>none</title><script>document.title = "script"</script><script src="retitle.js"></script>
<body onload="document.title = 'script'"><iframe src="javascript:parent.document.title = 'script'"></iframe>
END
store disguised-drawing 'audio/wav, image/svg+xml' <<'END'
<svg xmlns="http://www.w3.org/2000/svg" onload="document.title = 'script'">
  <title>none</title><script>document.title = "script"</script><script href="retitle.js"/>
</svg>
END
loaded_title() { browser --dump-dom --timeout=30000 "$1" | grep -o '<title>[a-z]*'; }
for key in disguised-page disguised-drawing; do
    run prints '<title>script' loaded_title $OLD_NODE/$key
    for url in $NODE $BALANCER; do run prints '<title>none' loaded_title "$url/$key"; done
done

step "A page that gets its type from HAProxy is in the same sandbox"
reports $BALANCER/page.html "$EMBEDS $READS_NOTHING"

step "A page can open a PDF in a new tab, and can start a download"
echo '<script>onload = () => open("paper")</script>' | store opener text/html
opens $NODE/opener 'The paper'
echo '<script>onload = () => location = "untyped"</script>' | store downloader text/html
visit $NODE/downloader
eventually prints bytes cat /run/Downloads/untyped

step "A page has no storage, but the recipe gives it a substitute"
page='<script>try {
    localStorage.setItem("a", 1)
    sessionStorage.setItem("b", 2)
    document.title = localStorage.getItem("a") + sessionStorage.getItem("b") + sessionStorage.getItem("a")
} catch (error) { document.title = error.name }</script>'
printf '<head>\n%s\n' "$page" | tee report.html | store report text/html
opens $NODE/report SecurityError
recipe defineProperty >storage.txt
run sh -c "$(recipe '/r storage.txt' | sed s/FILE.../report.html/)"
store report text/html <report.html
opens $NODE/report 12null

step "A page has no IndexedDB, no stored worker and no dialog"
store limits text/html <<'END'
<script>
const failure = attempt => { try { attempt() } catch (error) { return error.name } }
document.title = [failure(() => indexedDB.open('a')), failure(() => new Worker('script.js')), confirm('a')].join(' ')
</script>
END
opens $NODE/limits 'SecurityError SecurityError false'

# policy URL [OPTION...]: Print the status and all policies of a response.
policy() {
    ask -o /dev/null -D - "$@" | tr -d '\r' |
        sed -n 's/^HTTP[^ ]* \(...\).*/\1/p; s/^content-security-policy: //Ip' | paste -sd ' '
}

# A browser's copy takes on the headers of a 304.
step "HAProxy keeps a node's policy, and forbids scripts where there is none, also in a 304"
for header in 'Accept: */*' 'Range: bytes=0-1' 'If-None-Match: *'; do
    expected=$(policy $NODE/page -H "$header")
    for url in $BALANCER $SECURED; do run prints "$expected" policy "$url/page" -H "$header"; done
    run prints "${expected%% *} sandbox" policy $OLD_BALANCER/page -H "$header"
done
echo '<script>document.write("<title>script</title>")</script><title>none</title>' | store titles text/html
opens $OLD_BALANCER/titles none

draws_ring() {
    browser --dump-dom --virtual-time-budget=1000 --timeout=30000 "$1/?ring" | grep '>All 32 partitions'
}

# quickstart.sh opens that page at a node's own port.
step "The ring page draws through HAProxy, and is no stream there"
for url in $BALANCER $SECURED_WITH_PASSWORD; do eventually draws_ring "$url"; done
run prints "$(policy "$NODE/?ring")" policy "$BALANCER/?ring" --http1.0
run prints 400 policy "$BALANCER/?list&prefix=ring" --http1.0

step "All steps have passed"
