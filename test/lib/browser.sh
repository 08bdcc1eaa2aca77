# shellcheck shell=sh disable=SC2154 # scenario.sh sets $dir.
# Control headless Chromium through chromedriver, which takes its commands as
# JSON over HTTP (the WebDriver protocol). Source test/lib/scenario.sh before
# this file.
#
# Scripts are put into JSON without escaping, so they must not contain double
# quotes or backslashes.

# chromedriver listens only on 127.0.0.1, and picks a free port.
driver_port() {
    sed -n 's/.*started successfully on port \([0-9]*\).*/\1/p' \
        "$dir/chromedriver.log" | grep .
}

# Chromium is connected to chromedriver by a pipe, so it exits when chromedriver
# is killed. Its sandbox does not work for root or in most containers.
start_browser() {
    command -v chromedriver >/dev/null ||
        skip "chromedriver is not installed (Debian package chromium-driver)"
    spawn chromedriver env HOME="$dir" TMPDIR="$dir" chromedriver --port=0
    wait_for 30 "chromedriver to start" driver_port
    session_url=127.0.0.1:$(driver_port)/session
    browser_command "" '{"capabilities": {"alwaysMatch": {"goog:chromeOptions":
        {"args": ["headless", "no-sandbox", "no-proxy-server", "disable-gpu",
                  "remote-debugging-pipe"]}}}}'
    session_url=$session_url/$(sed 's/.*"sessionId":"\([^"]*\)".*/\1/' \
        "$dir/browser-response")
}

# browser_request PATH JSON
# The response is left in $dir/browser-response.
browser_request() {
    echo "$2" | tr '\n' ' ' | curl --fail-with-body --max-time 60 -d @- \
        -o "$dir/browser-response" "$session_url$1"
}

# browser_command PATH JSON
# Like browser_request, but an error fails the scenario.
browser_command() {
    browser_request "$@" ||
        fail "chromedriver returned $(head -c 300 "$dir/browser-response")"
}

# browser_open URL
browser_open() {
    browser_command /url "{\"url\": \"$1\"}"
}

# browser_run SCRIPT
browser_run() {
    browser_command /execute/sync "{\"script\": \"$1\", \"args\": []}"
}

# page_satisfies EXPRESSION
# Succeed if the JavaScript expression is true, or is a promise of true.
page_satisfies() {
    browser_request /execute/sync "{\"script\": \"return $1\", \"args\": []}" &&
        grep -q '"value":true' "$dir/browser-response"
}

# wait_for_page DESCRIPTION EXPRESSION
wait_for_page() {
    wait_for 30 "$1" page_satisfies "$2"
}

# wait_for_text REGEX
wait_for_text() {
    wait_for_page "the page to show /$1/" "/$1/.test(document.body.innerText)"
}

# browser_emulate COMMAND JSON
browser_emulate() {
    browser_command /goog/cdp/execute \
        "{\"cmd\": \"Emulation.$1\", \"params\": $2}"
}

# browser_set_width PIXELS
browser_set_width() {
    browser_emulate setDeviceMetricsOverride "{\"width\": $1, \"height\": 900,
        \"deviceScaleFactor\": 1, \"mobile\": false}"
}

# browser_set_color_scheme light|dark
browser_set_color_scheme() {
    browser_emulate setEmulatedMedia "{\"features\":
        [{\"name\": \"prefers-color-scheme\", \"value\": \"$1\"}]}"
}

# screenshot NAME
# If $SCREENSHOTS names a directory, save a picture of the page there.
screenshot() {
    [ -n "${SCREENSHOTS-}" ] || return 0
    curl "$session_url/screenshot" | cut -d '"' -f 4 |
        base64 -d >"$SCREENSHOTS/$1.png"
}
