#!/bin/sh
# make test-backup: Back up, restore and salvage, as the guide says.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='bash'
. test/support/machines.sh

set_up d
eventually is_healthy 'a b c d'

# The machine e keeps the backups.
backups=/run/e/var/backups
mkdir $backups /run/e/etc/cron.d && mount -t tmpfs -o size=256m none $backups
code calm_status >/run/back-up
on e "$(code cron.d)"

# backup_fails REASON: The script gives that reason, and leaves no file behind.
backup_fails() {
    on e '! timeout 120 bash /run/back-up 2>/run/reason'
    run grep "$1" /run/reason
    run prints '' ls -A $backups
    rm -f /run/fault
}

step "A backup leaves nothing after a cut connection, damage, a full disk or a signal"
echo 'exit 255' >/run/fault
backup_fails 'cannot copy 07.log'
echo "sed -i 1s/synced/broken/ $backups/*/07.log" >/run/fault
backup_fails '07.log is corrupt'
run mount --options-mode ignore -o remount,size=64k $backups
backup_fails 'No space left'
run mount --options-mode ignore -o remount,size=256m $backups
echo 'echo $$ >/run/hung && exec sleep 600' >/run/fault
enter e 'exec bash /run/back-up' &
eventually test -s /run/hung
kill $! && rm /run/fault
eventually prints '' ls -A $backups
eventually test ! -e "/proc/$(cat /run/hung)"

step "Another node on port 8100 does not verify a backup"
./estoraje -port 8100 -dataPath /run/leftover 2>/dev/null &
eventually curl -fd value 127.0.0.1:8100/key
backup_fails 'cannot listen'
kill $! && wait $!

step "A backup fails if a move begins and ends during a copy"
cat >/run/fault <<'END'
enter d 'systemctl stop estoraje && rm /var/lib/private/estoraje/*.log /var/estoraje.log &&
    systemctl start estoraje' >/dev/null 2>&1
until grep -qs refilling /run/d/var/estoraje.log; do sleep 0.1; done
while curl -s '10.0.0.[1-4]:8000/_cluster_status' | grep -q 'moving":true'; do sleep 0.1; done
END
backup_fails 'the view has changed'
eventually is_healthy 'a b c d'

step "Backing up four nodes, of which one is down and has missed writes"
write_keys a stale
on b 'systemctl stop estoraje'
write_keys a old
on e 'bash /run/back-up | grep "has 200 keys"'
export backup=/run/backup
run mv $backups/* $backup
on b 'systemctl start estoraje'
eventually is_healthy 'a b c d'

# backup_has COUNT: Open the backup as the guide says, and count its keys.
backup_has() {
    enter e "$(code 'ls $backup' | sed 's,estoraje,exec /usr/local/bin/&,')" >/run/opened 2>&1 &
    eventually grep ' ready$' /run/opened
    run prints "$1" sh -c "curl -s '127.0.0.1:8100/?list' | wc -l"
    kill $! && wait $!
    rm /run/opened
}

step "Restoring"
backup_has 200
write_keys a new
on 'a b c d' "$(code 'old=~')"
on e "$(code 'del estoraje/view')"
eventually sh -c "$(code 'curl 10.0.0.1:8000/_ready') | grep 'two nodes'"
on 'b c' "$(code 'systemctl start estoraje')"
eventually is_healthy 'a b c'
run has_keys c old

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

step "Salvaging one log in a directory of its own"
keys=$(grep -ao 'key[0-9]*' $backup/07.log | sort -u)
mkdir /run/salvage
sed "s/ $(echo "$keys" | head -n 1) / damage /" $backup/07.log >/run/salvage/07.log
backup=/run/salvage
on e "$(code 'touch $backup')"
backup_has $(($(echo "$keys" | wc -l) - 1))

step "All steps have passed"
