#!/bin/sh
# make test-mistakes: Paste the guide's blocks where something is wrong. A block runs
# twice, an earlier command in it fails, a port or a file exists, or a variable is unset.
# It must then stop before it has changed anything.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='haproxy openssl zsh nft:nftables'
. test/support/machines.sh

# Print the settings, the nodes' processes and the keys of all machines.
snapshot() {
    find /run/[a-e]/etc /run/[a-e]/usr -type f -exec cksum {} + | sort
    cat /run/[a-e]/var/*.pid
    for node in 10.0.0.1:8000 127.0.0.1:8199; do curl -s $node/_export | sort | cksum; done
}

# paste_fails MACHINE COMMANDS: They fail in each interactive shell, and change nothing. The last of
# them stands before ||, as in a script, where a shell would ignore `set -e`.
paste_fails() {
    before=$(snapshot)
    for shell in 'bash -i' 'dash -i' 'zsh -fis +Z'; do
        printf '%s || echo ended with $?\n' "$2" | enter "$1" "setsid -w $shell" >/run/pasted 2>&1
        run sh -c 'cat /run/pasted && grep -a "ended with [1-9]" /run/pasted'
    done
    run prints "$before" snapshot
}

step "Each block with several commands stops at its first failure, unless it only reads"
awk '/^ *```sh/ { count = 0; first = ""; is_block = 1; next }
    /^ *```/ && is_block { if (count > 2 && first !~ /^ *(\(|for node in.*)$/) print FILENAME, first; is_block = 0 }
    is_block && count++ == 0 { first = $0 }' README.md .ops/*.md >/run/loose
run prints '' cat /run/loose

# We first take out quoted texts, and join continued lines. A line is in order if it ends the block
# on a failure, cannot fail, or only begins or ends a loop.
step "No line of such a block goes on after a failure, or relies on set -e"
cat >/run/unguarded.awk <<'AWK'
/^ *\($/ { block = ""; next }
!/^ *\)$/ { block = block $0 "\n"; next }
{
    gsub(/"[^"]*"|'[^']*'/, "Q", block)
    gsub(/\\\n/, "", block)
    count = split(block, lines, "\n")
    for (i = 1; i < count - 1; i++)
        if (lines[i] !~ /(^|exit|exit 0|; }|do|done|esac|&)$/ &&
            lines[i] !~ /^ *(trap |umask |: |[a-z]+=[^ (]*$|expected=[0-9]+ try )/)
            print FILENAME ":" lines[i]
}
AWK
run prints '' awk -f /run/unguarded.awk .ops/README.md .ops/RECIPES.md

step "Setting a machine up"
mkdir -p /run/d/etc/haproxy /run/a/var/tmp
set_up_node=$(code 'systemctl enable')
balancer=$(code 'install -y haproxy')
firewall=$(code 'install -y nftables')
nightly=$(code 'enable --now estoraje-backup')
paste_fails d "alias apt-get=false
$(code 'systemctl restart etcd')"
for block in "$set_up_node" "$balancer" "$firewall" "$nightly"; do
    paste_fails d "alias apt-get=false
$block"
done

# The programs are not installed on d.
for block in "$set_up_node" "$firewall" "$nightly"; do paste_fails d "$block"; done
paste_fails b "$set_up_node"
on e "make install; $nightly"
paste_fails e "$nightly"

step "The load balancer keeps its configuration, its passwords and its certificate"
echo 'the default' >/run/d/etc/haproxy/haproxy.cfg
enter d "$balancer" 2>/dev/null
run prints 'the default' cat /run/d/etc/haproxy/haproxy.cfg
cp -r /run/a/usr/local/share/estoraje /run/d/usr/local/share
on d "systemctl() { :; }; $balancer"
run prints 'the default' cat /run/d/etc/haproxy/haproxy.cfg.~1~
paste_fails d "$balancer"
paste_fails d "$(code 'openssl req')"
paste_fails d "alias base32=false
$(code 'userlist users')"
on d "$(code 'userlist users')"
run prints 600 stat -c %a /run/d/etc/haproxy/users
paste_fails d "$(code 'userlist users')"
on d "systemctl() { :; }; $(code 'openssl req')"
paste_fails d "$(code 'openssl req')"
paste_fails e "$(code 'try()')"
paste_fails e "$(code .netrc)"
paste_fails e "reader=wrong
$(code .netrc)"

step "The firewall leaves other rules alone, also when it is reloaded"
sed -i 's,/usr/sbin/nft,nft,' /run/a/usr/local/share/estoraje/*
run nft 'add table ip docker; add chain ip docker in; add rule ip docker in tcp dport 5432 drop'
on a "$firewall"
paste_fails a "$firewall"
on a "$(code 'restart estoraje-firewall')"
run prints 2 sh -c "nft list ruleset | grep -cE '5432 drop|reject with'"

# nftables ACTION: Run the commands that systemd would, for Debian's unit with our drop-in.
nftables() {
    enter a "$(sed -n -e :a -e '/\\$/{ N; s/\\\n/ /; ba; }' -e "s/^Exec$1=//p" \
        /run/a/etc/systemd/system/nftables.service.d/estoraje.conf | sed 's/[$][$]/$/g')"
}
list_tables() { nft list tables | cut -d ' ' -f 3 | sort | xargs; }

# Each transaction begins a new generation of the rules, which the monitor prints.
step "nftables.service changes the rules in one transaction, which keeps ours"
printf 'flush ruleset\ntable inet own {}\n' >/run/a/etc/nftables.conf
stdbuf -oL nft monitor >/run/changes &
eventually sh -c 'nft "add table ip probe; delete table ip probe" && grep generation /run/changes'
for action in Reload Stop Start; do
    sleep 0.5
    earlier=$(grep -c generation /run/changes)
    run nftables $action
    sleep 0.5
    eventually prints $((earlier + 1)) grep -c generation /run/changes
    run prints "estoraje$([ $action = Stop ] || echo ' own')" list_tables
done
kill $!

step "After a typo in our file, all rules stay, and a boot still loads the machine's own"
echo typo >>/run/a/etc/estoraje.nft
for action in Reload Stop Start; do
    nftables $action >/dev/null 2>&1 && fail "$action hides the typo"
    run prints 'estoraje own' list_tables
done
run nft flush ruleset
run nftables Start
run prints own list_tables

step "A restore needs its variable, and a file"
restore="cd; $(code 'estoraje-restore "')"
paste_fails a "($restore)"
paste_fails a "backup=/var/missing
$restore"

step "A scratch node whose port is taken exports nothing"
salvage=$(code 'salvage-XXXXXX')
mkdir -p /run/a/aside/b && cp /run/b/var/lib/private/estoraje/07.data /run/a/aside/b
./estoraje -port 8199 -dataPath /run/live 2>/dev/null &
eventually curl -f -d live 127.0.0.1:8199/key1
paste_fails a "numbers=07
$salvage"
run grep 'cannot listen' /run/pasted
run prints '' find /run/a/var/tmp -name keys
kill $! && wait $!

step "That block needs its variable and its files, and works in each shell"
paste_fails a "$salvage"
paste_fails a "numbers='07 12'
$salvage"
for shell in 'bash -i' 'dash -i' 'zsh -fis +Z'; do
    printf '%s\n' "numbers='07 07'" "$salvage" | enter a "setsid -w $shell" >/run/pasted 2>&1
    run grep -a 'the keys are in /var' /run/pasted
done
run sh -c '! curl -s 127.0.0.1:8199'

step "Data is moved aside only once, and a rollback is overruled only in a node's directory"
mkdir /run/c/estoraje-old
paste_fails c "$(code 'mkdir -m 750')"
rmdir /run/c/estoraje-old
paste_fails c "alias systemctl=false
$(code 'mkdir -m 750')"
run test -e /run/c/var/lib/private/estoraje/00.data
paste_fails d "$(code 'mv id.old')"
run test ! -e generation
paste_fails c "$(code 'aside=')"
paste_fails c "($(code 'rm -r "${aside'))"
paste_fails c "($(code 'touch "${logs'))"

step "The flag -replace is added only once, and within any quotes"
sed -i 's/=\(.*\)/="\1"/' /run/c/etc/default/estoraje
on c "$(code '(-replace )?')"
on c "$(code '(-replace )?')"
run grep '^FLAGS="-replace -name c .*2379"$' /run/c/etc/default/estoraje
eventually is_healthy 'a b c'

# This docker only notes its arguments. Nothing answers on the load balancer's port.
step "In Compose, a volume is deleted only if the other nodes can serve all keys"
compose="docker() { echo \"\$*\" >>/run/docker; }; sleep() { :; }
$(code 'docker volume rm')"
paste_fails d "$compose"
run prints 'compose stop node3' sort -u /run/docker
./estoraje -dataPath /run/live 2>/dev/null &
eventually curl -f localhost:8000/_ready
on d "$compose"
run grep 'volume rm' /run/docker

step "All steps have passed"
