#!/bin/sh
# Chromium watches /_ring while nodes are killed and restarted. It reaches the
# page through a proxy that serves a node under the path /store/. To keep
# pictures of the page, set SCREENSHOTS to a directory.
. test/lib/scenario.sh
. test/lib/browser.sh

PROXY_MACHINE=9
PARTITIONS=256
GRAY='#8885'
RED='var(--alarm)'

PATH=$PATH:/usr/sbin
command -v haproxy >/dev/null || skip "haproxy is not installed"

start_proxy() {
    cat >"$dir/haproxy.cfg" <<END
listen store
    bind $(url $PROXY_MACHINE)
    mode http
    timeout connect 1s
    timeout client 60s
    timeout server 60s
    http-request deny unless { path_beg /store/ }
    http-request replace-path /store(.*) \\1
    server n1 $(url 1)
END
    spawn haproxy haproxy -db -f "$dir/haproxy.cfg"
    wait_for 10 "haproxy to start" \
        curl --fail "$(url $PROXY_MACHINE)/store/_ready"
}

# wait_for_arcs COUNT COLOR
wait_for_arcs() {
    wait_for_page "$1 arcs in the color $2" "[...ring.children].filter(
        arc => arc.getAttribute('stroke') == '$2').length == $1"
}

# look_up KEY
# Type a key. The page must name the same partition and leader as /_nodes/KEY,
# and put its mark on that partition.
look_up() {
    browser_run "key.value = decodeURIComponent('$1');
        key.dispatchEvent(new Event('input'))"
    expect_status 200 -D "$dir/headers" "$(url 1)/_nodes/$1"
    partition=$(sed -n 's/^Estoraje-Partition: \([0-9]*\).*/\1/p' \
        "$dir/headers")
    leader=$(sed "s/^\[\"$LOOPBACK_SUBNET\.\([0-9]\).*/n\1/" "$dir/body")
    wait_for_text "Partition $partition is on $leader, n., n. "
    wait_for_page "the mark to be on partition $partition" "Math.floor(
        mark.transform.baseVal[0].angle / 360 * $PARTITIONS) == $partition"
}

start_browser
start_cluster
start_proxy
write_fixed_keys 1

# The URL contains a password, as it might for a proxy that requires one.
browser_set_width 800
browser_open "http://alice:secret@$(url $PROXY_MACHINE)/store/_ring"
wait_for_text "As seen by n1: $PARTITIONS partitions, 0 under-replicated"
wait_for_text "n3.Ready.[0-9]+.$FIXED_KEY_COUNT.2[0-9.]+ KB"
wait_for_text "n1.Ready[^n]*n2.Ready[^n]*n3.Ready"
wait_for_arcs 0 "$RED"
head -c 2500000 /dev/zero >"$dir/large"
expect_status 201 -T "$dir/large" "$(url 1)/large"
wait_for_text "2.5 MB"
look_up caf%C3%A9%2F%3Cb%3E%3F%23
look_up greeting
screenshot healthy

# n3 is evicted, so every partition is left with two replicas.
kill_node 3
wait_for_text "n3.Down.0"
wait_for_text "$PARTITIONS under-replicated"
wait_for_arcs $PARTITIONS "$RED"
wait_for_arcs 0 "$GRAY"
screenshot one-down

# n2 cannot be evicted, so it remains as an unreachable replica.
kill_node 2
wait_for_arcs $PARTITIONS "$GRAY"
browser_set_color_scheme dark
screenshot two-down-dark

start_cluster_node 2
start_cluster_node 3
wait_until_ready 3
wait_until_rebalanced 1
wait_for_text " 0 under-replicated, 0 moving"
browser_set_width 320
wait_for_page "the page to fit on a phone" \
    "document.documentElement.scrollWidth <= innerWidth"
screenshot phone-dark

kill_node 1
wait_for_text "This node is not responding"
browser_set_color_scheme light
screenshot phone-stale
start_cluster_node 1
wait_for_text "As seen by n1"
pass "the page showed each failure and each recovery"
