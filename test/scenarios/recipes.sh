#!/bin/sh
# Run the code blocks under "Recipes" in the README as they are printed. They
# use fixed ports and the addresses 10.0.0.1 to 10.0.0.3, so this scenario
# always runs in network namespaces. A recipe is left out if its program is not
# installed.
export NETWORK=ipv4
. test/lib/scenario.sh

PATH=$PATH:/usr/sbin:/sbin
ESTORAJE=$(realpath "$ESTORAJE")

tested=
not_installed=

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

# Start a standalone node on localhost:8000.
start_local_node() {
    spawn n0 "$ESTORAJE" -dataPath "$dir/n0"
    wait_for 60 "the local node to start" curl --fail localhost:8000/_ready
}

# lock.sh tests the same recipe with contention and failures.
check_lock() {
    recipe "A lock" 1 >with-lock
    sh with-lock localhost:8000/lock sh -c 'printenv FENCING_TOKEN; exit 7' >token
    [ $? = 7 ] || fail "with-lock did not return the command's exit status"
    expect_status 304 -H "If-None-Match: $(cat token)" localhost:8000/lock
    expect_status 404 -H 'If-None-Match: *' 'localhost:8000/lock?wait=5'
}

# change_config STATUS VALUE
change_config() {
    expect_status "$1" -d "$2" localhost:8000/config
    wait_for 10 "the file to contain $2" grep -x "$2" config
}

# The key is absent at first. Later it is deleted, and the node restarts.
check_config() {
    recipe "Following a configuration value" 1 >follow.sh
    spawn follower sh follow.sh
    change_config 201 first
    change_config 204 second
    expect_status 204 -X DELETE localhost:8000/config
    change_config 201 third
    kill_process n0
    start_local_node
    change_config 204 fourth
    changes=$(grep -c changed "$dir/follower.log")
    [ "$changes" -le 4 ] || fail "the loop reported $changes changes instead of 4"
    kill_process follower
}

# expect_lifetime PREFIX
expect_lifetime() {
    key=$(curl "localhost:8000/?list&prefix=$1&limit=1")
    curl -I "localhost:8000/$key" | grep -q '^TTL: 60[0-9][0-9][0-9][0-9]' ||
        fail "the key $key does not expire in a week"
}

# Each build has an empty local cache, as if it ran on another machine.
check_ccache() {
    recipe "A shared build cache" 1 >ccache.sh
    echo 'int main(void) { return 0; }' >hello.c
    run env CCACHE_DIR="$dir/first" sh -e ccache.sh
    run env CCACHE_DIR="$dir/second" sh -e ccache.sh
    CCACHE_DIR=$dir/second ccache --print-stats |
        grep -q '^remote_storage_hit.[1-9]' || fail "ccache had no remote hit"
    if ! ccache --version | grep -Eq 'version 4\.([0-9]|10)(\.|$)'; then
        expect_lifetime ccache/
    fi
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
    expect_lifetime bazel/
}

# These keys are hard to put in a URL or a script. They are percent-encoded here.
AWKWARD_KEYS='%2Fa a%2F..%2F..%2Fold dir/ a//b caf%C3%A9 a%3Fb%23c%20%25 %252F
    a%2Bb%26c%3Dd a%5Cb %22%27%24 %5B1-2%5D%7Ba,b%7D %00%FF%0A'

check_delete() {
    run curl --fail -d value 'localhost:8000/old/[1-2000]'
    for key in $AWKWARD_KEYS; do
        expect_status 201 -d value "localhost:8000/old/$key"
    done
    expect_status 201 -d value localhost:8000/old
    recipe "Deleting all keys under a prefix" 1 >delete.sh
    run sh -e delete.sh
    left=$(curl 'localhost:8000/?list&prefix=old')
    [ "$left" = old ] || fail "the keys left are $(echo "$left" | head -n 5)"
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
    expect_status 201 -d value localhost:8080/balanced
    expect_requests_to_survive_a_restart localhost:8080/balanced
}

# The user's own settings must not affect the programs.
export HOME="$dir/home" no_proxy='*'
unset XDG_CONFIG_HOME XDG_DATA_HOME XDG_CACHE_HOME
mkdir "$HOME"
cd "$HOME" || exit 1

start_local_node
check ccache command -v ccache
check bazel command -v bazel
check lock true
check config true
check delete true
kill_process n0

start_cluster
check haproxy command -v haproxy
pass "tested:$tested${not_installed:+; not installed:$not_installed}"
