#!/bin/sh
# Run the code blocks under "Recipes" in the README as they are printed. They
# use fixed ports and the addresses 10.0.0.1 to 10.0.0.4, so this scenario
# always runs in network namespaces. A recipe is left out if its program is not
# installed.
export NETWORK=ipv4
. test/lib/scenario.sh

PATH=$PATH:/usr/sbin:/sbin
REPOSITORY=$PWD
ESTORAJE=$(realpath "$ESTORAJE")

tested=
not_installed=

# recipe HEADING NUMBER
# Print a code block of the README. The first one after the heading is number 1.
recipe() {
    awk -v heading="### $1" -v wanted="$2" '
        /^```/ { is_code = !is_code; number += is_code; next }
        /^#/ && !is_code { is_section = $0 == heading; number = 0 }
        is_section && is_code && number == wanted { print; is_found = 1 }
        END { exit !is_found }' "$REPOSITORY/README.md" ||
        fail "the README has no code block $2 under \"$1\"" >&2
}

# run COMMAND...
# Run a command, and show its output only if it fails.
run() {
    "$@" >"$dir/output" 2>&1 || fail "$* failed: $(tail -n 20 "$dir/output")"
}

# check NAME COMMAND...
# Call check_NAME if the command shows that its program is installed.
check() {
    check_name=$1
    shift
    if "$@" >/dev/null 2>&1; then
        "check_$check_name"
        tested="$tested $check_name"
    else
        not_installed="$not_installed $check_name"
    fi
}

# Start an empty standalone node on localhost:8000.
start_local_node() {
    rm -rf "$dir/n0"
    spawn n0 "$ESTORAJE" -dataPath "$dir/n0"
    wait_for 60 "the local node to start" curl --fail localhost:8000/_ready
}

# Each build has an empty local cache, as if it ran on another machine.
check_ccache() {
    recipe "A shared build cache" 1 >ccache.sh
    echo 'int main(void) { return 0; }' >hello.c
    run env CCACHE_DIR="$dir/first" sh -e ccache.sh
    run env CCACHE_DIR="$dir/second" sh -e ccache.sh
    CCACHE_DIR=$dir/second ccache --print-stats |
        grep -q '^remote_storage_hit.[1-9]' || fail "ccache had no remote hit"
}

# The namespace has no Internet access, so this needs a Bazel that downloads
# nothing, such as Debian's bazel-bootstrap.
check_bazel() {
    mkdir workspace
    recipe "A shared build cache" 2 >bazel.sh
    touch workspace/WORKSPACE
    echo 'startup --batch' >workspace/.bazelrc
    echo 'genrule(name = "n", outs = ["n.txt"], cmd = "seq 500000 >$@")' \
        >workspace/BUILD
    for machine in first second; do
        run env -C workspace TEST_TMPDIR="$dir/$machine" sh -e ../bazel.sh
        rm -f workspace/bazel-*
    done
    grep -q '1 remote cache hit' "$dir/output" || fail "Bazel had no remote hit"
}

check_folder() {
    mkdir -p site/style
    echo '<p>Hello' >site/index.html
    echo 'p { color: red }' >site/style/main.css
    head -c 1000000 /dev/urandom >'site/my cat [1].jpg'
    recipe "A folder of files" 1 >upload.sh
    run sh -e upload.sh
    curl -g 'localhost:8000/site/my%20cat%20[1].jpg' |
        cmp -s - 'site/my cat [1].jpg' || fail "the picture was not uploaded"
    curl -I localhost:8000/site/style/main.css | grep -q 'Type: text/css' ||
        fail "the style sheet has the wrong type"
}

check_git() {
    run git init project
    cp -r site project
    run git -C project add .
    run git -C project -c user.name=A -c user.email=a@example.com commit -m A
    recipe "A folder of files" 2 | cat upload.sh - >git.sh
    run sh -e git.sh
    run diff -r site copy/site
}

# The recipe counts once. Then four clients count ten times each, concurrently.
check_counter() {
    recipe "A counter" 1 >counter.sh
    cat >>counter.sh <<'END'
for client in 1 2 3 4; do
    for i in $(seq 10); do increment localhost:8000/visits; done &
done
wait
END
    run sh -e counter.sh
    count=$(curl localhost:8000/visits)
    [ "$count" = 41 ] || fail "the counter is $count instead of 41"
}

# These keys are hard to put in a URL. They are percent-encoded here.
AWKWARD_KEYS='etc/conf %2Fetc/conf a%2F..%2Fb b ... _private dir dir/
    a//b caf%C3%A9 %E2%80%A8 a%3Fb%23c%20%25 a%2Bb%26c %252F a%5Cb %00%FF%0A'

# Print the status, the type and the checksum of each special value. The URLs do
# not come from a listing, so a key that the listing omits is noticed.
print_special_values() {
    for key in $AWKWARD_KEYS empty large typed; do
        curl -o "$dir/body" -w "%{url} %{http_code} %{content_type} " \
            "localhost:8000/$key"
        cksum <"$dir/body"
    done
}

print_all_keys() {
    curl 'localhost:8000/?list' | sort
}

check_backup() {
    run curl --fail -d value 'localhost:8000/many/[1-1100]'
    for key in $AWKWARD_KEYS; do
        expect_status 201 -d "$key" "localhost:8000/$key"
    done
    head -c 20000000 /dev/urandom >large
    expect_status 201 -T large localhost:8000/large
    expect_status 201 -d '' localhost:8000/empty
    expect_status 201 -d '{}' -H 'Content-Type: application/json; charset=utf-8' \
        localhost:8000/typed
    print_all_keys >keys.before
    print_special_values >values.before

    recipe "A backup of all keys" 1 >backup.py
    recipe "A backup of all keys" 2 >restore.py
    run python3 backup.py
    kill_process n0
    start_local_node
    run python3 restore.py

    print_all_keys >keys.after
    print_special_values >values.after
    run diff keys.before keys.after
    run diff values.before values.after
}

# expect_requests_to_survive_a_restart CURL_ARGUMENT...
expect_requests_to_survive_a_restart() {
    stop_process n3
    for _ in 1 2 3 4 5 6; do
        expect_status 200 "$@"
    done
    start_cluster_node 3
    wait_until_ready 3
    wait_until_rebalanced 3
}

check_haproxy() {
    recipe "haproxy in front of three nodes" 1 >haproxy.cfg
    spawn haproxy haproxy -f haproxy.cfg
    wait_for 10 "haproxy to start" curl --fail localhost:8080/_ready
    expect_status 201 -T 'site/index.html' localhost:8080/balanced
    expect_requests_to_survive_a_restart localhost:8080/balanced
}

check_caddy() {
    # Keep Caddy from adding its certificate to this machine's trust store.
    printf '{\n    skip_install_trust\n}\n' >Caddyfile
    recipe "TLS and passwords with Caddy" 1 >>Caddyfile
    recipe "TLS and passwords with Caddy" 2 |
        sed 's/caddy run/exec &/' >caddy.sh
    echo secret >password
    spawn caddy sh -c 'exec sh -e caddy.sh <password'

    store=https://store.example.com
    set -- --resolve store.example.com:443:127.0.0.1 \
        --cacert "$HOME/.local/share/caddy/pki/authorities/local/root.crt"
    wait_for 60 "Caddy to start" curl --fail "$@" -u alice:secret "$store/_ready"
    expect_status 401 "$@" "$store/picture"
    expect_status 401 "$@" -u alice:wrong "$store/picture"
    set -- "$@" -u alice:secret "$store/picture"
    expect_status 201 -g -T 'site/my cat [1].jpg' "$@"
    expect_requests_to_survive_a_restart "$@"
    run cmp "$dir/body" 'site/my cat [1].jpg'
}

# Starting the service would need a machine of its own. We install the program
# in a directory, verify the unit, and run the unit's command line ourselves.
check_systemd() {
    run make -C "$REPOSITORY" -o estoraje install DESTDIR="$dir/root"
    recipe "A systemd service" 1 |
        sed -E "s,/(usr|var)/,$dir/root&,g" >estoraje.service
    run systemd-analyze verify ./estoraje.service
    if grep estoraje.service "$dir/output"; then
        fail "systemd has warnings about the unit"
    fi
    mkdir -p "$dir/root/var/lib"
    spawn n4 on_machine 4 sh -c "$(sed -n '/^ExecStart=/,/[^\\]$/p' estoraje.service |
        sed 's/^ExecStart=/exec /')"
    wait_until_ready 4
    expect_status 202 -X DELETE "$(url 1)/_nodes/delete/d"
    expect_exit n4 "$(sed -n 's/^RestartPreventExitStatus=//p' estoraje.service)"
}

# The user's own settings must not affect the programs.
export HOME="$dir/home" no_proxy='*'
unset XDG_CONFIG_HOME XDG_DATA_HOME XDG_CACHE_HOME
mkdir "$HOME"
cd "$HOME" || exit 1

start_local_node
check ccache command -v ccache
check bazel command -v bazel
check folder true
check git command -v git
check counter true
check backup python3 -c 'import requests, sqlite3'
kill_process n0

start_cluster
check haproxy command -v haproxy
check caddy command -v caddy
check systemd command -v systemd-analyze
pass "tested:$tested${not_installed:+; not installed:$not_installed}"
