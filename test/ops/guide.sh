#!/bin/sh
# make test-guide: Follow the tasks of .ops/README.md, except for backups and the load balancer.
NEEDS='promtool:prometheus zsh'
. test/support/machines.sh

# replace MACHINES [TEXT]: Lose their disks, and start them again. Their messages then have TEXT.
replace() {
    on "$1" "systemctl stop estoraje && $(code '-type f -delete') && rm /var/estoraje.log"
    on "$1" "$(code '$/ -replace/')"
    for name in $1; do eventually grep "${2-refilling}" "/run/$name/var/estoraje.log"; done
    on "$1" "$(code 's/ -replace//')"
    on "$1" '! grep -e -replace /etc/default/estoraje'
}

# rotate MACHINES LOGS SUFFIX: Rename and compress the logs that match a pattern.
# The nodes are stopped meanwhile, so that each finds all those logs missing at once.
rotate() {
    on "$1" 'systemctl stop estoraje'
    on "$1" "cd /var/lib/private/estoraje && for log in $2; do
        mv \$log \${log}$3 && gzip \${log}$3; done"
    on "$1" 'systemctl start estoraje'
}

# all_ask_for_consent NAMES: All three nodes run, and want accept-loss on one of these.
# /_ready lists the names in the order in which the nodes joined, so we sort them.
all_ask_for_consent() {
    for address in 10.0.0.1 10.0.0.2 10.0.0.3; do
        names=$(curl -s $address:8000/_ready | sed -n 's/.*accept-loss in .* of//p')
        prints "$1" sh -c "echo $names | grep -ow '[a-e]' | sort | xargs" || return 1
    done
}

# This is the block of "Put rotated logs back".
put_back=$(code 'has_records()')

# mend MACHINES: Put the rotated logs back, and accept the loss, as the guide says.
mend() {
    eventually all_ask_for_consent "$1"
    for name in $1; do
        on "$name" "systemctl stop estoraje && logs=/var/lib/private/estoraje
            $put_back
            systemctl start estoraje"
        eventually curl -f "$(host "$name"):8000/_health"
    done
    on "$name" "$(code 'touch /var')"
    eventually is_healthy 'a b c'
}

list_names() { sh -c "$(code '.[].name')" | sort | xargs; }

step "The alerts"
code scrape_configs >.ops/prometheus.yml
run sh -c "cd .ops && $(code promtool)"
run promtool test rules test/ops/alerts.yml

step "The nodes have the metrics that the alerts use"
grep -o 'estoraje_[a-z_]*' .ops/alerts.yml >/run/metrics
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

# paste_into SHELL COMMANDS: An interactive shell goes on after an error.
paste_into() {
    case $1 in
    zsh) paste_into_zsh "$2" ;;
    *) printf '%s\n' "$2" | setsid -w "$1" -i ;;
    esac
}

step "An unset or empty prefix deletes nothing, not even the keys of an earlier listing"
for shell in bash dash zsh; do
    for setting in 'unset prefix' prefix=; do
        echo key1 >keys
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
run cmp .ops/estoraje.1 /run/package/usr/share/man/man1/estoraje.1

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
on d "$(code 'systemctl enable' | sed 's/-name a .*2379/-name d -host 10.0.0.4/')"
eventually grep 'require -etcd' /run/d/var/estoraje.log
on d 'systemctl stop estoraje'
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
on b 'systemctl stop estoraje && sed -i s/old/bad/ /var/lib/private/estoraje/07.log &&
    systemctl start estoraje'
eventually is_healthy 'a b c'
on b "$(code 'rm /var')"

step "A false alarm of a rollback"
on b 'systemctl stop estoraje && echo 0 >/var/lib/private/estoraje/generation &&
    systemctl start estoraje'
eventually grep 'is an old copy' /run/b/var/estoraje.log
on b "$(code 'mv id.old')"
eventually is_healthy 'a b c'

step "A lost view"
on a 'systemctl stop etcd && rm -r /var/default.etcd && systemctl start etcd'
eventually grep etcdctl /run/a/var/estoraje.log
write_keys b new
eventually prints 3 sh -c "($(code 'for node in')) | grep -c 'etcd.:false'"
on a "$(code 'put estoraje/view')"
eventually is_healthy 'a b c'

step "Two lost replicas"
eventually prints 200 sh -c 'cat /run/a/var/lib/private/estoraje/*.log | grep -cx new'
replace 'b c'
eventually sh -c 'curl -s 10.0.0.1:8000/_ready | grep accept-loss'
on b "$(code 'touch /var')"
eventually is_healthy 'a b c'
run has_keys c new

# If the commands rolled the refilled log back, the third node might repair it before a
# client noticed. So we also check that the log is still the same file.
step "Rotated logs on two nodes, of which one log has been refilled and has newer values"
for name in b c; do
    rotate $name 00.log -20270101
    eventually is_healthy 'a b c'
done
ln /run/b/var/lib/private/estoraje/00.log /run/refilled
write_keys b newer
eventually prints 400 sh -c 'cat /run/[bc]/var/lib/private/estoraje/*.log | grep -acx newer'
rotate 'b c' '0[1-9].log [1-3]?.log' -20270101
mend 'b c'
run test /run/b/var/lib/private/estoraje/00.log -ef /run/refilled
rm /run/refilled # gzip refuses a file with two names.
on a 'systemctl stop estoraje'
run has_keys b newer
on a 'systemctl start estoraje'
eventually is_healthy 'a b c'

# The rotated files of the previous step are still there, and have older values.
step "Logs that are rotated twice on all nodes"
write_keys a newest
rotate 'a b c' '*.log' -20270104
eventually all_ask_for_consent 'a b c'
rotate 'a b c' '*.log' -20270105
mend 'a b c'
run has_keys a newest

step "All nodes have lost their directories"
replace 'a b c' 'no member confirms'
eventually sh -c "($(code 'for node in')) | grep '$(code 'create the file accept-loss')'"
on b "$(code 'touch /var')"
eventually is_healthy 'a b c'
write_keys a rebuilt
run has_keys c rebuilt

# Only one log has a key. Its rotation 10 has an old value, and 9 has the new one. The node
# has written once more after that truncation, so 8 has a record but no header. The other
# logs have no records in any rotation, but must get their headers back. One of them has
# an empty rotation. Sorting the files by name, in either direction, would find the old value.
step "A standalone node whose logs have been copied and truncated again and again"
export logs='/run/a store'
start_alone() { ./estoraje -port 8100 -dataPath "$logs" 2>/dev/null & }
copy_and_truncate() { for log in "$logs"/*.log; do cp "$log" "$log.$1" && : >"$log"; done; }
for value in old new; do
    start_alone
    eventually curl -f -d $value 127.0.0.1:8100/key
    kill $! && wait $!
    [ $value = new ] || cp "$(grep -lx old "$logs"/*.log)" /run/old.log
done
with_key=$(grep -lx new "$logs"/*.log)
cp -p /run/old.log "$with_key.10"
cp -p /run/old.log "${with_key}_20200101"
touch -d 2020-01-01 "$logs/07.log.10"
copy_and_truncate 9
tail -n 2 "$with_key.9" | dd of="$with_key" bs=999 seek=1 status=none
copy_and_truncate 8
gzip "$logs"/*.log.9
mv "$logs/05.log.9.gz" "$logs/05.log_2027-01-04.gz" # The format of a date can be set.
sha256sum "$logs"/*.log?* >/run/rotated

step "A rotation that cannot be unpacked is not put back, and neither is an older one"
cp -a "$logs" /run/damaged
truncate -s -4 "/run/damaged/${with_key##*/}.9.gz"
run sh -c "logs=/run/damaged; ! $put_back"
run test ! -s "/run/damaged/${with_key##*/}"

step "The others are put back and kept, also in zsh"
run paste_into_zsh "$put_back"
run sha256sum --check /run/rotated
start_alone
eventually prints new curl -s 127.0.0.1:8100/key
kill $! && wait $!

# This sandbox has only one user, so fakeroot makes up a second one.
step "The owner of the logs$(command -v fakeroot >/dev/null || echo ' is skipped without fakeroot')"
copy_and_truncate 7
! command -v fakeroot >/dev/null || run prints '7:8 640' env FAKEROOTDONTTRYCHOWN=1 fakeroot sh -c "
    chown -R 7:8 '$logs' && $put_back >/dev/null
    stat -c '%u:%g %a' '$logs'/*.log | uniq"

step "All steps have passed"
