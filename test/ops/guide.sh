#!/bin/sh
# make test-guide: Follow the tasks of .ops/README.md, except for backups and the load balancer.
# shellcheck disable=SC2016 # The guide's commands are found by their text.
NEEDS='promtool:prometheus zsh'
. test/support/machines.sh

# replace MACHINES [TEXT]: Empty their directories, and start them again. Their messages then have TEXT.
replace() {
    on "$1" "$(code 'mkdir -m 750')"
    on "$1" 'test -e ~/estoraje-old/00.data && rm -r ~/estoraje-old /var/estoraje.log'
    on "$1" "$(code '(-replace )?')"
    for name in $1; do eventually grep "${2-refilling}" "/run/$name/var/estoraje.log"; done
    on "$1" "$(code '?)-replace ')"
    on "$1" '! grep -e -replace /etc/default/estoraje'
}

# salvage MACHINES: Gather their logs on a, and merge those that a has named. Then accept the
# loss on b, and restore the result.
salvage() {
    numbers=$(curl -s 10.0.0.1:8000/_ready | grep -o "$(code 'salvage the logs')[ 0-9]*" | tr -d '[:lower:]')
    rm -rf /run/a/aside
    for name in $1; do
        mkdir -p "/run/a/aside/$name"
        run cp "/run/$name/var/lib/private/estoraje"/[0-9][0-9].* "/run/a/aside/$name"
    done
    on a "numbers='$numbers'; $(code 'salvage-XXXXXX')"
    salvaged=$(sed -n 's/^the keys are in //p' /run/output)
    on b "$(code 'touch /var')"
    eventually is_healthy "$1"
    on a "cd; backup=$salvaged; $(code 'estoraje-restore "')"
}

# lose_journal MACHINES: Crash their nodes, delete their journals, and start them again.
# The file estoraje.stop keeps our systemctl from restarting a node too early.
lose_journal() {
    for name in $1; do
        touch "/run/$name/var/estoraje.stop"
        run kill -9 "$(cat "/run/$name/var/estoraje.pid")"
    done
    for name in $1; do eventually test ! -e "/run/$name/var/estoraje.pid"; done
    on "$1" 'rm /var/estoraje.stop /var/lib/private/estoraje/estoraje.journal &&
        systemctl start estoraje'
}

# count_corrupt DIRECTORY...
count_corrupt() { find "$@" -name '*.corrupt' | wc -l; }

all_run() { curl -fsS --fail-early '10.0.0.[1-3]:8000/_health'; }
asks_for_consent() { sh -c "$(code 'for node in')" | grep "$(code 'create the file accept-loss')"; }

list_names() { curl -s 10.0.0.1:8000/_nodes_discovery | jq -r '.[].name' | sort | xargs; }

step "The README starts a node with the flags of the guide"
run prints "$(code 'estoraje -name' README.md | sed 's/^estoraje /FLAGS=/')" cat /run/a/etc/default/estoraje

step "The alerts"
code scrape_configs >.ops/prometheus.yml
run sh -c "cd .ops && $(code promtool)"
run promtool test rules test/ops/alerts.yml

step "The nodes have the metrics that the alerts and the guide name"
grep -ho 'estoraje_[a-z_]\+' .ops/alerts.yml .ops/README.md .ops/RECIPES.md | grep -v 'estoraje_node$' | sort -u >/run/metrics
while read -r metric; do on a "curl 10.0.0.1:8000/_metrics | grep -w $metric"; done </run/metrics

step "The check of the cluster also works in zsh"
run prints "$(sh -c "$(code 'for node in')")" paste_into_zsh "$(code 'for node in')"

step "Finding the largest keys, and deleting a prefix with odd names"
run curl -f -d 0123456789 10.0.0.1:8000/older
for name in '' /x %2E%2E%2Fkey1 'a%20%22b%5C%0A' '%5B1-2%5D%23%3F+%25%2C%26' %00%FF; do
    run curl -f -d 123456789 "10.0.0.1:8000/old/$name"
done
run prints '10 older' sh -c "$(code 'sort -rn') | sed -n 1p"

# Older versions of curl can exit with 0 although they have skipped a URL, or a
# delete has failed. This one skips all deletes.
mkdir /run/careless
cat >/run/careless/curl <<END
#!/bin/sh
case "\$*" in *DELETE*) exit 0 ;; esac
exec $(command -v curl) "\$@"
END
chmod +x /run/careless/curl
delete_prefix=$(code list_keys)
run prints '6 keys are left
exit code 1' enter a "PATH=/run/careless:\$PATH; prefix=old/; $delete_prefix || echo exit code \$?"

on a "$(code "prefix='"); $delete_prefix"
run prints older curl -s '10.0.0.1:8000/?list&prefix=old'
run has_keys b old

step "Deleting a prefix that has no keys"
on a "prefix=old/; $delete_prefix"

step "An unset or empty prefix deletes nothing"
for shell in bash dash zsh; do
    for setting in 'unset prefix' prefix=; do
        paste_into $shell "$setting
$delete_prefix
echo status \$?" >/run/pasted 2>&1
        run grep 'prefix: is empty' /run/pasted
        run grep 'status [1-9]' /run/pasted
        run has_keys b old
    done
done

# A query would take each of these prefixes for "k", "ke" or "k ", unless it is encoded.
step "A prefix with characters that mean something in a URL deletes only its own keys"
run curl -f -d spared 10.0.0.1:8000/k%20
for shell in bash dash zsh; do
    for prefix in 'k&' 'k#' 'k+' 'k%65' 'k y'; do
        key=$(jq -rn --arg prefix "$prefix" '$prefix | @uri')1
        run curl -f -d x "10.0.0.1:8000/$key"
        run paste_into $shell "prefix='$prefix'
$delete_prefix"
        run prints 404 curl -s -w '%{http_code}' "10.0.0.1:8000/$key"
    done
done
run prints spared curl -s 10.0.0.1:8000/k%20
run has_keys b old

step "make install puts the manual page where man finds it, also for a package"
on a 'cmp .ops/estoraje.1 /usr/local/share/man/man1/estoraje.1'
run sh -c 'umask 077 && make install DESTDIR=/run/package PREFIX=/usr'
run prints usr ls /run/package
for name in estoraje estoraje-backup estoraje-files estoraje-restore; do
    run /run/package/usr/bin/$name -help
    run test -s /run/package/usr/share/man/man1/$name.1
done

step "That page names the installed guide, whose links and examples need no checkout"
run test -s "/run/package$(sed -n 's/^.Pa \(.*README.md\) .$/\1/p' /run/package/usr/share/man/man1/estoraje.1)"
share=/run/package/usr/share/estoraje
run grep -x 'ExecStart=/usr/bin/estoraje .*' $share/estoraje.service
{
    cat $share/*.md | grep -o ']([^#:)]*[#)]' | tr -d '](#)'
    cat $share/*.md | grep -o '/usr/share/estoraje/[a-z.-]*[a-z]' | cut -d / -f 5
} | grep -vx estoraje-backup | sort -u >/run/named
run grep -x haproxy.cfg /run/named
while read -r name; do run test -e "$share/$name"; done </run/named
run sh -c '! grep -aP "\.ops/(?!client)" /run/package/usr/bin/*'

step "All users can read what it installs, whatever the umask, and old directories keep their modes"
run prints '' find /run/package/usr ! -perm -444 -o -type d ! -perm -111
chmod 770 /run/package/usr/bin /run/package/usr/share/man/man1
run make install DESTDIR=/run/package PREFIX=/usr
run prints 2 sh -c 'find /run/package -type d -perm -770 | wc -l'

step "An upgrade"
on c "$(code 'make install') && $(code 'systemctl restart estoraje')"
on c "$(code 'retry-delay' | sed s/10.0.0.1/10.0.0.3/)"
eventually is_healthy 'a b c'

step "A node whose flags lack -etcd does not start"
on d 'make install'
on d "$(code 'systemctl enable' | sed 's/-name a .*2379/-name d -host 10.0.0.4/')"
eventually grep 'require -etcd' /run/d/var/estoraje.log
on d 'systemctl stop estoraje && rm /etc/default/estoraje'
run prints 'a b c' list_names

step "Adding a node, whose missing bytes show while its full disk holds up the move"
cp /run/a/var/lib/private/estoraje/view /run/old-view
data=/run/d/var/lib/private/estoraje
mkdir -p $data && mount -t tmpfs -o size=32m none $data
set_up d
eventually sh -c "($(code 'for node in')) | grep '^estoraje_missing_bytes [1-9]'"
run mount --options-mode ignore -o remount,size=256m $data
eventually is_healthy 'a b c d'
run prints 'a b c d' list_names
run has_keys d old

step "Removing a node"
on a "$(code 'df -h') && $(code 'curl -X DELETE')"
eventually is_healthy 'a b c'
eventually test ! -e /run/d/var/estoraje.pid

step "A new node waits while etcd is rolled back, and joins once the view is back"
run etcdctl --endpoints 10.0.0.1:2379 put estoraje/view </run/old-view
set_up e
eventually grep 'etcd has lost the newest view' /run/e/var/estoraje.log
eventually sh -c 'curl -s 10.0.0.7:8000/_ready | grep "etcd has lost the newest view"'
run prints 'a b c' list_names
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c e'
run has_keys e old
on a "$(code 'curl -X DELETE' | sed 's,/d$,/e,')"
eventually is_healthy 'a b c'

step "Replacing a node"
replace c
eventually is_healthy 'a b c'
run has_keys c old

step "A corrupt log"
on b 'systemctl stop estoraje && sed -i s/old/bad/ /var/lib/private/estoraje/07.data &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
clean_up="$(code 'aside=') && $(code 'rm -r "${aside')"
run prints 1 count_corrupt /run/b
on b "$clean_up"
run prints 0 count_corrupt /run/b

step "A member that has lost its journal in a crash"
lose_journal b
eventually grep "$(code 'the logs may lack')" /run/b/var/estoraje.log
eventually is_healthy 'a b c'
run prints 32 count_corrupt /run/b
on b "$clean_up"
run prints 0 count_corrupt /run/b
run has_keys b old

step "Old logs that have been copied into a directory"
on b 'systemctl stop estoraje && touch /var/lib/private/estoraje/07.log && systemctl start estoraje'
eventually grep "$(code 'logs of two versions')" /run/b/var/estoraje.log
on b 'mv /var/lib/private/estoraje/07.log ~'
eventually is_healthy 'a b c'

step "A false alarm of a rollback"
on b 'systemctl stop estoraje && echo 0 >/var/lib/private/estoraje/generation &&
    systemctl start estoraje'
eventually grep 'is an old copy' /run/b/var/estoraje.log
on b "$(code 'mv id.old')"
eventually is_healthy 'a b c'

step "A lost view"
on a 'systemctl stop etcd && rm -r /var/default.etcd && systemctl start etcd'
eventually grep "$(code 'etcd has lost')" /run/a/var/estoraje.log
eventually grep etcdctl /run/a/var/estoraje.log
write_keys b new
eventually prints 3 sh -c "($(code 'for node in')) | grep -c 'etcd.:false'"
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c'

step "Two lost replicas"
eventually prints 200 sh -c 'cat /run/a/var/lib/private/estoraje/*.data | grep -cx new'
replace 'b c' "$(code 'too few members')"
eventually asks_for_consent
on 'b c' "$(code 'touch /var')"
eventually is_healthy 'a b c'
run has_keys c new

# The file 00.corrupt of a has old values, which must not come back.
step "Two logs that all replicas have set aside, beside one that has been refilled"
on a 'systemctl stop estoraje && sed -i s/new/bad/ /var/lib/private/estoraje/00.data &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
write_keys a newer
eventually prints 600 sh -c 'cat /run/[abc]/var/lib/private/estoraje/*.data | grep -acx newer'
on 'a b c' 'systemctl stop estoraje'
on 'a b c' 'sed -i "0,/^newer$/s//wrong/" /var/lib/private/estoraje/07.data \
    /var/lib/private/estoraje/12.data'
on 'a b c' 'systemctl start estoraje'
eventually prints 7 count_corrupt /run/a /run/b /run/c
eventually all_run
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep "accept-loss.*salvage the logs 07 12,"'
mkdir /run/a/var/tmp
salvage 'a b c'

# In each of the two logs, the key of the damaged record has gone back to an older value.
run prints 198 sh -c "curl -s -w '\n' '10.0.0.2:8000/key[1-200]' | grep -cx newer"
on 'a b c' "$clean_up"

# Nodes a and b lose their last records along with their journals.
step "A salvage keeps the newer values and the deletes of a replica that has survived"
run curl -f -d doomed '10.0.0.1:8000/doomed[1-50]'
on a 'mkdir ~/earlier && cp /var/lib/private/estoraje/*.data ~/earlier'
write_keys c survived
run curl -f -X DELETE '10.0.0.3:8000/doomed[1-50]'
lose_journal 'a b'
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep -v unreachable | grep "accept-loss.*salvage"'
for log in /run/a/earlier/*; do
    for name in a b; do cp "$log" "/run/$name/var/lib/private/estoraje/$(basename "$log" data)corrupt"; done
done
salvage 'a b c'
run has_keys a survived
run prints '' curl -s '10.0.0.1:8000/?list&prefix=doomed'
on 'a b' "$clean_up"

# Node a misses the last writes and deletes, so its files alone would not do.
step "All of five nodes have lost their journals in a crash"
for name in d e; do
    on $name 'rm -f /var/lib/private/estoraje/* && systemctl start estoraje'
    eventually sh -c "curl -s $(host $name):8000/_ready | grep -x ok"
done
eventually is_healthy 'a b c d e'
run curl -f -d deleted '10.0.0.1:8000/doomed[1-50]'
run kill -STOP "$(cat /run/a/var/estoraje.pid)"
write_keys b newest
run curl -f -X DELETE '10.0.0.2:8000/doomed[1-50]'
lose_journal 'a b c d e'
eventually prints 160 count_corrupt /run/[a-e]/var/lib
eventually sh -c "curl -s 10.0.0.1:8000/_ready | grep -v unreachable | grep 'logs $(seq -s ' ' -w 0 31),'"
salvage 'a b c d e'
run has_keys c newest
run prints '' curl -s '10.0.0.1:8000/?list&prefix=doomed'
run prints 160 count_corrupt /run/[a-e]/var/lib
for name in d e; do
    on a "$(code 'curl -X DELETE' | sed "s,/d$,/$name,")"
    eventually test ! -e /run/$name/var/estoraje.pid
done
eventually is_healthy 'a b c'

step "All nodes have lost their directories"
replace 'a b c' 'no member confirms'
eventually asks_for_consent
on 'a b c' "$(code 'touch /var')"
eventually is_healthy 'a b c'
write_keys a rebuilt
run has_keys c rebuilt

step "A standalone node whose directory is moved exits, and goes on once that is back"
export logs=/run/store
start_alone() { ./estoraje -port 8100 -dataPath $logs 2>/run/messages & }
has_key() { prints value curl -s 127.0.0.1:8100/key; }
start_alone
eventually curl -f -d value 127.0.0.1:8100/key
mv $logs /run/moved
eventually grep "$(code 'has been deleted')" /run/messages
wait $!
mv /run/moved $logs
start_alone
eventually has_key

step "It needs no journal after a clean stop"
kill $! && wait $!
run test ! -e $logs/estoraje.journal
start_alone
eventually has_key

step "It needs consent if its journal is corrupt after a crash"
kill -9 $! && wait $! 2>/dev/null
echo damage >$logs/estoraje.journal
start_alone
eventually grep "$(code 'the logs may lack').*accept-loss" /run/messages
wait $!
run sh -c "$(code 'touch "${logs')"
start_alone
eventually has_key
kill $! && wait $!

step "All steps have passed"
