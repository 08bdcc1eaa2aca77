#!/bin/sh
# make test-backup: Back up, restore, copy and salvage, as the guide says.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS='nft:nftables'
. test/support/machines.sh

# The machine e keeps the backups. The script's own tests write into $out.
backups=/run/e/var/lib/private/estoraje-backup
out=/run/out
mkdir $out && mount -t tmpfs -o size=64m none $out
on e "make install; $(code 'enable --now estoraje-backup')"
mkdir /run/e/var/tmp
export backup=/run/backup

# backup_succeeds KEYS URL...: The result becomes $backup.
backup_succeeds() {
    result=$(shift && .ops/estoraje-backup $out "$@") || fail "no backup from $*"
    run prints "$result" echo "$out/$(ls -A $out) has $1 keys"
    run mv $out/estoraje-* $backup
}

# Let the backup's unit fail once, by giving it the wrong ports.
unit_fails() {
    on e "sed -i.good s/:8000/:1/g /etc/default/estoraje-backup && ! { $(code 'restart estoraje-backup')
    }"
    on e 'mv /etc/default/estoraje-backup.good /etc/default/estoraje-backup'
}

# Print the units that systemd would start later. See the stand-in for systemctl.
list_due_units() { find /run/e/var -maxdepth 1 -name '*.due' -exec basename {} .due \; | sort | xargs; }

# backup_fails REASON COMMANDS: The last line has that reason, and nothing is left.
backup_fails() {
    enter e "$2" 2>/run/reason
    run prints 1 echo $?
    run sh -c "cat /run/reason && tail -n 1 /run/reason | grep '$1'"
    run prints '' ls -A $out
}

step "The command line"
run sh -c '.ops/estoraje-backup -help | grep Usage'
for arguments in '' $out "-ume:secret $out 10.0.0.1:8000" "'' 10.0.0.1:8000" \
    "http://me:secret@10.0.0.1:8000 $out" "me:secret@10.0.0.1:8000 $out" \
    "$out me:a@secret/b@10.0.0.1:8000" "$out me:secret@10.0.0.1:8000" \
    -keep "-keep $out 10.0.0.1:8000" "-keep 0 $out 10.0.0.1:8000" \
    "-keep= $out 10.0.0.1:8000" "-keep me:secret@10.0.0.1:8000 $out" "$out 10.0.0.1:8000 -keep 3"; do
    enter e "estoraje-backup $arguments" 2>/run/reason
    run prints 2 echo $?
    run sh -c '! grep secret /run/reason'
done

# Even a good URL before the bad one makes no backup.
for url in '10.0.0.1:8000/_export?prefix=photos/' '10.0.0.1:8000/key1#' file:///run; do
    .ops/estoraje-backup $out 10.0.0.1:8000 "$url" 2>/dev/null
    run prints 2 echo $?
done

step "The unit keeps the newest 14 backups however old they are, and deletes none after a failure"
mkdir -p $backups/estoraje-2019-01-01T023000Z
touch $backups/estoraje-2019-01-02T023000Z.keep
seq -f "$backups/estoraje-2020-01-%gT023000Z" 11 25 | xargs touch -d 2020-02-01
unit_fails
run prints 17 sh -c "ls $backups | wc -l"
on e "$(code 'restart estoraje-backup') | grep 'Z has 200 keys$'"
run prints 16 sh -c "ls $backups | wc -l"
run prints $backups/estoraje-2020-01-13T023000Z sh -c "ls $backups/*2020* | head -n 1"
run prints 600 stat -c %a "$(find $backups -type f -size +0)"

step "If the clock is behind all other backups, the unit keeps the newest 14 and the one that it names"
seq -f "$backups/estoraje-2999-01-%gT023000Z" 11 25 | xargs touch -d 2999-02-01
for _ in first second; do
    on e "($(code 'restart estoraje-backup')) >/run/line"
    on e 'grep "^end of the export: 200 keys" "$(cut -d " " -f 1 /run/line)"'
    run prints 14 sh -c "ls $backups/estoraje-2999-* | wc -l"
    run prints 15 sh -c "find $backups -type f -name '*Z' | wc -l"
done

# ---- Stores that lose their keys. The node on this port is empty.
./estoraje -port 8101 -dataPath /run/emptied 2>/dev/null &
node=$!
emptied=127.0.0.1:8101
eventually curl -f $emptied/_ready

# With these variables, a backup takes its day in January 2030 from /run/day.
on_that_day="$disturbed DAY_FILE=/run/day"
name_of() { printf '%s\n' "$shelf/estoraje-2030-01-$1T043000Z"; }

# begin_with DAY:KEYS...: The directory $shelf has only such backups.
begin_with() {
    rm -rf "$shelf" && mkdir "$shelf"
    for pair; do
        printf 'estoraje export 1\nend of the export: %s keys, sum 00000000\n' "${pair#*:}" \
            >"$(name_of "${pair%:*}")"
    done
}

# back_up_on DAY [ARGUMENT...]: By default, back up the empty node, and keep two backups.
back_up_on() {
    echo "$1" >/run/day && shift
    [ $# != 0 ] || set -- -keep 2 "$shelf" $emptied
    # shellcheck disable=SC2086 # This is a list.
    run env $on_that_day .ops/estoraje-backup "$@"
    cp /run/output /run/said
}

# shelf_has NAMES: A backup's name is cut down to its day and its suffix.
shelf_has() { run prints "$1" list_shelf; }
list_shelf() { (cd "$shelf" && printf '%s\n' *) | sed 's/^estoraje-2030-01-\(..\)T043000Z/\1/' | xargs; }

step "The unit keeps the last good backup of a store that stays empty for 20 nights"
shelf=$backups
begin_with 01:200 02:200
for day in $(seq 10 29); do
    echo "$day" >/run/day
    on e "export $on_that_day; sed -i.$day 's/^NODES=.*/NODES=$emptied/' /etc/default/estoraje-backup
        $(code 'restart estoraje-backup')"
done
on e 'cd /etc/default && mv estoraje-backup.10 estoraje-backup && rm estoraje-backup.*'
shelf_has "02.keep $(seq -s ' ' 16 29)"

step "The script says what it has kept, after its usual line, in a directory with any name"
for shelf in '/run/a b' '/run/[a]*Z.keep' '/run/back\nslash' "/run/two
lines" ../shelf; do
    begin_with 01:9 02:9 03:9
    back_up_on 04
    shelf_has '02 03.keep 04'
    run prints "$(name_of 04) has 0 keys
kept $(name_of 03).keep, because its 9 keys were followed by only 0" cat /run/said
done

step "Without -keep, it deletes and renames nothing, and a later run still sees the loss"
begin_with 01:9 02:9
keep=1 back_up_on 03 "$shelf" $emptied
shelf_has '01 02 03'
run prints "$(name_of 03) has 0 keys" cat /run/said
back_up_on 04 --keep=2 "$shelf" $emptied
shelf_has '02.keep 03 04'

step "Half the keys are enough, and each of several losses keeps a backup"
begin_with 01:400
back_up_on 02 -keep 1 "$shelf" 10.0.0.1:8000
shelf_has 02
begin_with 01:401
back_up_on 02 -keep 1 "$shelf" 10.0.0.1:8000
back_up_on 03
back_up_on 04 -keep 1 "$shelf" 10.0.0.1:8000
back_up_on 05
shelf_has '01.keep 02.keep 04.keep 05'

step "One loss keeps one backup, also if the clock is behind"
begin_with 21:9 22:9 23:9
for day in 01 02 03; do back_up_on $day; done
shelf_has '03 21 22 23.keep'

step "A loss between two backups that are both behind keeps the earlier one, but never renames the new one"
begin_with 21:9 22:9
back_up_on 01 -keep 2 "$shelf" 10.0.0.1:8000
shelf_has '01 21 22'
back_up_on 02
shelf_has '01.keep 02 21 22.keep'

step "Damaged backups neither hide a loss nor pass for one"
begin_with 01:9 02:9 03:9 04:99999999999999999999
truncate -s -1 "$(name_of 02)"
head -c 1M /dev/zero >"$(name_of 03)"
back_up_on 05
shelf_has '01.keep 04 05'
run prints 2 grep -c '' /run/said
begin_with 01:200 02:200
truncate -s -1 "$(name_of 02)"
back_up_on 03 -keep 1 "$shelf" 10.0.0.1:8000
shelf_has 03

step "A name that is taken is not overwritten"
begin_with 01:9 02:9
cp "$(name_of 02)" "$(name_of 02).keep"
echo newer | cat - "$(name_of 01)" >"$(name_of 02)"
mkdir "$(name_of 02).keep.keep"
for day in 03 04 05; do back_up_on $day; done
shelf_has '02.keep 02.keep.keep 02.keep.keep.keep 04 05'
run prints "$(name_of 02).keep.keep.keep" grep -rlx newer "$shelf"

step "If the rename fails, nothing is deleted, and the next run makes up for it"
begin_with 01:9 02:9 03:9
run mount --bind "$(name_of 03)" "$(name_of 03)"
back_up_on 04
shelf_has '01 02 03 04'
run grep '^old backups remain: .*busy' /run/said
run umount "$(name_of 03)"
back_up_on 05
shelf_has '03.keep 04 05'

step "Other files are not counted, compared, renamed or deleted"
begin_with 01:9 02:9
for other in "$(name_of 02).gz" "$shelf/estoraje-2030-old-1Z"; do cp "$(name_of 01)" "$other"; done
ln -s estoraje-2030-old-1Z "$(name_of 03)"
mkdir "$(name_of 04)" "$shelf/partial-123456"
back_up_on 05
shelf_has '01 02.gz 02.keep 03 04 05 estoraje-2030-old-1Z partial-123456'
kill $node && wait $node

step "The timer's hour exists on the day on which summer time begins"
hour=$(sed -n 's/^OnCalendar=//p' .ops/estoraje-backup.timer)
for zone in GMT0BST,M3.5.0/1,M10.5.0 CET-1CEST,M3.5.0/2,M10.5.0 EET-2EEST,M3.5.0/3,M10.5.0 \
    EET-2EEST,M3.5.0/0,M10.5.0; do
    run env TZ=$zone date -d "2027-03-28 $hour"
done

step "Runs at once get a file each, and use neither a proxy nor .curlrc"
echo 'header = "Range: bytes=0-9"' >/run/e/.curlrc
on e "for run in 1 2 3; do http_proxy=127.0.0.1:1 estoraje-backup $out 10.0.0.1:8000 & done; wait"
run prints 3 sh -c "grep -l '^end of the export: 200 keys' $out/estoraje-* | wc -l"
rm $out/* /run/e/.curlrc

step "A standalone node with IPv6, after a URL that refuses and one that sends no export"
./estoraje -host ::1 -port 8100 -dataPath /run/alone 2>/dev/null &
node=$!
eventually curl -gf -d 'estoraje export 1' '[::1]:8100/cut/_export'
backup_succeeds 1 localhost:1 'http://[::1]:8100/cut' 'http://[::1]:8100/'

step "Each failure names its cause, and leaves nothing"
back_up="estoraje-backup $out 10.0.0.1:8000"
backup_fails 'not a whole export' "estoraje-backup $out '[::1]:8100/cut'"
run curl -gf -T $backup '[::1]:8100/stored/_export'
backup_fails 'value of a key' "estoraje-backup $out '[::1]:8100/stored'"
backup_fails '^no backup: 10.0.0.1:1: Failed' "estoraje-backup $out http://me:secret@10.0.0.1:1"
backup_fails 'No such file' 'estoraje-backup /var/missing 10.0.0.1:8000'
run mount --options-mode ignore -o remount,size=4k $out
backup_fails 'No space left' "$back_up"
run mount --options-mode ignore -o remount,size=64m $out
for kind in file directory; do backup_fails 'cannot sync' "$disturbed FAILING_SYNC=$kind $back_up"; done

# shadow_curl SCRIPT: On the machine e, curl gets its configuration through sed.
shadow_curl() {
    printf '#!/bin/sh\nsed "%s" | %s "$@"\n%s' "$1" "$(command -v curl)" "${2-}" >/run/e/usr/local/bin/curl
    chmod +x /run/e/usr/local/bin/curl
}

step "A backup with one damaged record is a failure, and pushes no older one out"
shadow_curl '' "sed -i 's/ key7 / key8 /' $out/partial-*/export"
backup_fails 'or is damaged' "PATH=/usr/local/bin:\$PATH estoraje-backup -keep 1 $out 10.0.0.1:8000"

step "A frozen node and a signal end it too"
kill -STOP $node
shadow_curl 's/speed-time = 70/speed-time = 1/'
backup_fails 'too slow' "PATH=/usr/local/bin:\$PATH estoraje-backup $out '[::1]:8100'"
rm /run/e/usr/local/bin/curl
backup_fails 'signal' "estoraje-backup $out '[::1]:8100' &
    until [ -e $out/partial-* ]; do sleep 0.1; done; kill \$! && wait \$!"
kill -KILL $node

step "A node that resets each connection after 4 MB costs no large value"
head -c 16M /dev/urandom >/run/huge
run curl -f -T /run/huge 10.0.0.2:8000/huge
run nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; }
    add rule ip cut in ip daddr 10.0.0.1 tcp dport 8000 ct bytes > 4000000 reject with tcp reset'
backup_fails reset "$back_up"
backup_succeeds 201 10.0.0.1:8000 10.0.0.2:8000
run test "$(stat -c %s $backup)" -gt 16777216
run nft delete table ip cut
run curl -f -X DELETE 10.0.0.2:8000/huge

step "One node is down, and another has missed all writes"
on a 'systemctl stop estoraje'
write_keys b good
run curl -f -H 'TTL: 9000' -d photo 10.0.0.2:8000/photos/1
on c 'systemctl stop estoraje'
eventually sh -c '! curl -f 10.0.0.2:8000/_ready'
backup_fails 'Failed to connect.*503 cannot serve partition' "$back_up 10.0.0.2:8000"
on a 'systemctl start estoraje'
eventually prints ok curl -s 10.0.0.1:8000/_ready
backup_succeeds 201 10.0.0.3:8000 10.0.0.1:8000
run prints 200 grep -cx good $backup
on c 'systemctl start estoraje'
eventually is_healthy 'a b c'

step "Getting one prefix back with its TTL, on a machine without IPv6"
run ip address delete ::1 dev lo
write_keys a new
run curl -f -X DELETE 10.0.0.1:8000/photos/1
restore="cd; $(code 'estoraje-restore "')"
on e "$restore $(code '-prefix photos')"
run sh -c 'curl -fI 10.0.0.2:8000/photos/1 | grep "^TTL: 8"'
run has_keys b new

step "A restore merges, and a dry run changes nothing"
run curl -f -d later 10.0.0.1:8000/later
on e "$restore $(code -dry-run)"
run has_keys b new
on e "$restore"
cp /run/output /run/restored
run grep 'add 0 keys, overwrite 201 and delete 0' /run/restored
run has_keys b good
run prints later curl -s 10.0.0.2:8000/later

step "The command that it has printed undoes that"
on e "cd; $(sed -n 's/^  //p' /run/restored)"
run has_keys b new

step "The survivors win, and only the missing keys come from the backup"
run curl -f -X DELETE '10.0.0.1:8000/key[1-7]'
on e "$restore $(code -missing)"
run prints '7 good 193 new' sh -c "curl -s -w '\n' '10.0.0.2:8000/key[1-200]' | uniq -c | xargs"

step "Going back in time, on fewer nodes, and after a backup that has failed"
write_keys a new
unit_fails
run prints 'estoraje-backup estoraje-backup.timer' list_due_units
on e "$(code 'stop estoraje-backup')"
run prints '' list_due_units
on 'a b c' "$(code 'mkdir -m 750')"
on a "$(code 'del estoraje/view')"
on 'a b' "$(code 'systemctl start estoraje')"
eventually is_healthy 'a b'
on e "$restore"
run has_keys b good
run prints '' curl -s 10.0.0.2:8000/later
on e "$(code 'start estoraje-backup.timer')"
run prints estoraje-backup.timer list_due_units

step "Salvaging one log in a directory of its own"
log=/run/stopped.data
cp /run/a/estoraje-old/07.data $log
keys=$(grep -ao 'key[0-9]*' $log | sort -u)
intact=$(($(echo "$keys" | wc -l) - 1))
mkdir -p /run/e/aside/a
sed "s/ $(echo "$keys" | head -n 1) / damage /" $log >/run/e/aside/a/07.corrupt
touch /run/e/aside/a/07.data
on e "numbers=07; $(code 'salvage-XXXXXX')"
on e "tail -n 1 $(sed -n 's/^the keys are in //p' /run/output) | grep ': $intact keys'"

step "A backup that breaks off at a lost partition names the cure"
on b 'systemctl stop estoraje && rm /var/lib/private/estoraje/07.data && systemctl start estoraje'
eventually sh -c 'curl 10.0.0.1:8000/_ready | grep accept-loss'
backup_fails 'broken off.*accept-loss' "$back_up"

step "No recipe has left a node running"
on 'a b' 'systemctl stop estoraje && systemctl stop etcd'
run all_have_stopped

step "All steps have passed"
