#!/bin/sh
# make test-backup: Back up, restore and salvage, as the guide says.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='bash nft:nftables'
. test/support/machines.sh

set_up d
eventually is_healthy 'a b c d'

# The machine e keeps the backups.
backups=/run/e/var/backups
mkdir $backups && mount -t tmpfs -o size=256m none $backups
on e "$(code 'enable --now estoraje-backup')"
back_up='estoraje-backup /var/backups 10.0.0.1:8000 10.0.0.2:8000'

# This copy does not wait for repair, which most steps do not need.
sed '/^REPAIR_SECONDS/s/=[0-9]*/=0/' .ops/estoraje-backup >/run/bin/quick-estoraje-backup
chmod +x /run/bin/quick-estoraje-backup

# Each machine has had at most one login, and each connection has been closed.
check_logins() {
    touch /run/logins /run/logouts
    run prints "$(sort /run/logins)" sort -u /run/logouts
    rm /run/logins /run/logouts
}

# backup_fails REASON [COMMAND]: The last line has that reason, and nothing is left.
backup_fails() {
    enter e "${2:-quick-$back_up}" 2>/run/reason
    run prints 1 echo $?
    run sh -c "cat /run/reason && tail -n 1 /run/reason | grep '$1'"
    run prints '' ls -A $backups
    check_logins
    rm -f /run/fault
}

# backup_succeeds KEYS WARNING [COMMAND]: The result becomes $backup.
export backup=/run/backup
backup_succeeds() {
    on e "${3:-quick-$back_up} >/run/result 2>/run/warning || ! cat /run/warning"
    run prints "/var/backups/$(ls $backups) has $1 keys" cat /run/result
    run prints "$2" sed 's/^warning: \(.*\), so .* lag$/\1/' /run/warning
    check_logins
    rm -rf $backup /run/fault
    run mv $backups/* $backup
}

step "A bad command line"
for arguments in '' /var/backups '/var/backups 10.0.0.1' '-x 10.0.0.1:8000'; do
    enter e "estoraje-backup $arguments" 2>/dev/null
    run prints 2 echo $?
done

step "The unit backs up under writes, with a proxy and a .curlrc, and deletes old backups"
echo '-w "more\nlines\n"' | tee /run/a/.curlrc >/run/e/.curlrc
mkdir $backups/estoraje-2020-01-01T023000Z && touch -d 2020-01-01 $backups/*
curl -s -d old '10.0.0.2:8000/key1?[1-9999999]' &
echo 'date +%s >/run/copied_at' >/run/fault
started_at=$(date +%s)
backup_succeeds 200 '' "http_proxy=127.0.0.1:1 $(code 'start estoraje-backup')"
kill $!
rm /run/?/.curlrc

# Repair needs ten seconds to notice that a replica has just missed a write.
run test "$(cat /run/copied_at)" -ge $((started_at + 10))

step "Each failure names its cause, and leaves nothing"
backup_fails 'No such file' 'estoraje-backup /var/missing 10.0.0.1:8000'
echo 'Host key verification failed.' >/run/a/ssh-error
backup_fails '10.0.0.1.*Host key'
echo 'No route to host' >/run/b/ssh-error
backup_fails '10.0.0.2.*No route'
rm /run/?/ssh-error
echo 'exit 255' >/run/fault
backup_fails 'cannot copy 07.log'
echo "sed -i 1s/synced/broken/ $backups/*/06.log" >/run/fault
backup_fails '06.log is corrupt'
echo "ln -sf /dev/null $backups/*/06.log" >/run/fault
backup_fails 'error syncing'
run mount --options-mode ignore -o remount,size=64k $backups
backup_fails 'No space left'
run mount --options-mode ignore -o remount,size=256m $backups
echo 'echo $$ >/run/hung && kill $(cat /run/pid) && exec sleep 600' >/run/fault
backup_fails 'signal' "echo \$\$ >/run/pid && exec quick-$back_up"
run test ! -e "/proc/$(cat /run/hung)"

# Large packets do not reach a, so it lacks the large values, but stays ready.
lag_begin() {
    run nft 'add table ip lag; add chain ip lag in { type filter hook input priority 0; }
        add rule ip lag in ip daddr 10.0.0.1 tcp dport 8000 ip length gt 9000 drop'
    head -c 200000 /dev/zero >/run/large
    run curl -fsS --fail-early -T /run/large '10.0.0.2:8000/large[1-20]'
}

step "A backup fails if the first node has just begun to lag, and goes on lagging"
lag_begin
backup_fails 'still lags' "$back_up"

step "A backup waits until that node has caught up"
(sleep 5 && nft delete table ip lag) &
backup_succeeds 220 ''
run curl -fsS -X DELETE '10.0.0.2:8000/large[1-20]'

step "A backup fails if a move begins and ends during a copy"
cat >/run/fault <<'END'
enter d 'systemctl stop estoraje && rm /var/lib/private/estoraje/*.log /var/estoraje.log &&
    systemctl start estoraje' >/dev/null 2>&1
until grep -qs refilling /run/d/var/estoraje.log; do sleep 0.1; done
while curl -s '10.0.0.[1-4]:8000/_cluster_status' | grep -q 'moving":true'; do sleep 0.1; done
END
backup_fails 'data is moving'
eventually is_healthy 'a b c d'

step "A backup does not trust the copies from a node that has stopped meanwhile"
write_keys a stale
cat >/run/fault <<END
rm /run/fault $backups/*/06.log
enter a 'systemctl stop estoraje' >/dev/null
END
backup_succeeds 200 '10.0.0.1:8000 is down'

step "Backing up four nodes, of which the first is dead and has missed writes"
write_keys b old
echo 'No route to host' >/run/a/ssh-error
backup_succeeds 200 '10.0.0.1:8000 is down'
rm /run/a/ssh-error
on a 'systemctl start estoraje'
eventually is_healthy 'a b c d'

# backup_has COUNT TEXT: Open the backup by the guide's command with that text,
# and count its keys.
backup_has() {
    enter e "$(code "$2" | sed 's,estoraje,exec /usr/local/bin/&,')" >/run/opened 2>&1 &
    eventually grep ' ready$' /run/opened
    run prints "$1" sh -c "curl -s '127.0.0.1:8100/?list' | wc -l"
    kill $! && wait $!
    rm /run/opened
}

step "Restoring a backup that is read-only"
mkdir /run/e/var/tmp
run mount --bind -o ro $backup $backup
backup_has 200 'copy=$('
write_keys a new
on 'a b c d' "$(code 'old=~')"
on e "$(code 'del estoraje/view')"
eventually sh -c "$(code 'curl 10.0.0.1:8000/_ready') | grep 'two nodes'"
on 'b c' "$(code 'systemctl start estoraje')"
eventually is_healthy 'a b c'
run has_keys c old
run umount $backup
rm /run/logins

step "A backup fails during a refill, which a full disk holds up"
on a 'systemctl stop estoraje'
data=/run/a/var/lib/private/estoraje
mv $data /run/data && mkdir $data && mount -t tmpfs -o size=32m none $data
rm /run/data/07.log && cp /run/data/* $data
on a 'systemctl start estoraje'
eventually sh -c 'curl -s 10.0.0.1:8000/_cluster_status | grep "moving.:true"'
eventually prints ok curl -s 10.0.0.1:8000/_ready
backup_fails 'data is moving'
run mount --options-mode ignore -o remount,size=256m $data
eventually is_healthy 'a b c'

step "A backup avoids a full node, which has missed writes"
run mount --options-mode ignore -o remount,size=16m $data
eventually sh -c 'curl -s 10.0.0.1:8000/_metrics | grep -x "estoraje_disk_full 1"'
run curl -fsS --fail-early -d new '10.0.0.2:8000/key[201-250]'
backup_succeeds 250 '10.0.0.1:8000 is full'

step "Salvaging one log in a directory of its own"
keys=$(grep -ao 'key[0-9]*' $backup/07.log | sort -u)
mkdir /run/salvage
sed "s/ $(echo "$keys" | head -n 1) / damage /" $backup/07.log >/run/salvage/07.log
backup=/run/salvage
on e "$(code 'touch $backup')"
backup_has $(($(echo "$keys" | wc -l) - 1)) '-dataPath $backup'

step "All steps have passed"
