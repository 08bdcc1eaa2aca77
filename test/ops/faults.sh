#!/bin/sh
# make test-faults: Disturb the three commands at each of their steps, which support/command-faults.c
# counts. A step fails, or the command gets kill -9 after it, or a disk is too small. Afterwards, the result
# must be right or the exit code not 0, no other key may have changed, and the same command must succeed.
#
# By default, we try every third step. `make test-faults STRIDE=1` tries all.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
. test/support/commands.sh
stride=${STRIDE:-3}

# disturb FAULT STEP: Run $command with that fault.
disturb() {
    echo "$1 at step $2" >/run/fault && : >/run/steps
    FAULT=$1 STEP=$2 STEP_FILE=/run/steps sh -c "exec $command" >/run/said 2>&1
}

# after_curl NUMBER COMMANDS: Run $command, and those commands once so many curls have made their requests.
after_curl() {
    echo "$2 after curl $1" >/run/fault
    wrap_curl "if [ \$(grep -cx curl /run/calls) = $1 ]; then send >/dev/null; $2; fi"
    sh -c "exec $command" >/run/said 2>&1
    code=$?
    mend_curl
    return $code
}

# squeeze KIB: Run $command with a TMPDIR of that size.
squeeze() {
    echo "a TMPDIR of $1 KiB" >/run/fault
    run mount -t tmpfs -o "size=$1k" none "$TMPDIR"
    sh -c "$command" >/run/said 2>&1
    code=$?
    run has_left_nothing
    eventually umount "$TMPDIR"
    return $code
}

list_bystanders() { curl -s "$node/{it0,it.txt,it/foreign,config,other}" -w ' %{http_code}\n'; }

# trial COMMAND...: Run a case, with the disturbance that this command makes. Set $code.
trial() {
    delete_keys && rm -rf copy fetched before-restore-* shelf/*
    run curl -f -T "/run/$case.export" $node/_import
    bystanders=$(list_bystanders)
    "$@" 2>/dev/null
    code=$?
    eventually has_left_nothing
    if [ $code != 0 ]; then
        [ $code = 1 ] || [ $code = 137 ] || fail "exit code $code after $(cat /run/fault /run/said)"
        [ $code = 137 ] || [ -s /run/said ] || fail "no message after $(cat /run/fault)"
        "${case}_is_harmless" >/run/output 2>&1 || fail "harm after $(cat /run/fault /run/said)"
        [ -e copy ] || sh -c "$command" >/run/output 2>&1 || fail "no second run after $(cat /run/fault /run/said)"
    fi
    expire_locks
    "${case}_is_done" >/run/output 2>&1 || fail "a wrong result after $(cat /run/fault /run/said)"
    run prints "$bystanders" list_bystanders
}

# try_all CASE COMMAND FIRST GROWTH: The store has the state in which the case begins. TMPDIR
# grows from FIRST KiB by GROWTH, until the command succeeds.
cases=0
try_all() {
    case=$1 command=$2 cases=$((cases + 1))
    store it0=1 it.txt=1 other=1
    run curl -f -o "/run/$case.export" $node/_export
    trial disturb fail 0
    run prints 0 echo $code
    steps=$(wc -l </run/steps) curls=$(grep -cx curl /run/steps)
    step "$command, which has $steps steps"

    # Each case and each fault begins at another step.
    for number in $(seq $((cases % stride + 1)) "$stride" "$steps"); do trial disturb fail "$number"; done
    for number in $(seq $(((cases + stride / 2) % stride + 1)) "$stride" "$steps"); do trial disturb kill "$number"; done
    for number in $(seq $((cases % stride + 1)) "$stride" "$curls"); do
        trial after_curl "$number" 'exit 0'
        trial after_curl "$number" 'kill -KILL $PPID'
    done
    size=$3 code=1
    while [ $code != 0 ]; do
        trial squeeze "$size"
        size=$((size + $4 * stride))
        [ $size -lt 1000000 ] || fail "no TMPDIR is large enough: $(cat /run/said)"
    done
    delete_keys
}

# gives PATH...: get fails, or gives one of those.
gives() {
    rm -rf fetched
    estoraje-files get $node/it fetched || return 0
    for path; do ! diff -r --no-dereference "$path" fetched || return 0; done
    false
}
has() { gives "$1" && test -e fetched; }

create_samples
mkdir -p shelf tree/empty tree/sub && ln -s sub/run tree/link && echo text >tree/a.txt
echo 'echo' >tree/sub/run && chmod +x tree/sub/run
for number in $(seq 6); do echo "$number" >"tree/sub/$(printf %060d "$number")"; done

put_tree_is_harmless() { gives tree; }
put_tree_is_done() {
    has tree && is_same_tree tree fetched && prints echo curl -s $node/it/link &&
        curl -sI $node/it/a.txt | grep charset=utf-8
}
store it/foreign=1
try_all put_tree "estoraje-files put tree $node/it" 4 4

mend_tree_is_harmless() { gives tree; }
mend_tree_is_done() { has tree; }
run estoraje-files put tree $node/it
store it/a.txt=wrong && delete_keys it/sub/run
try_all mend_tree "estoraje-files put tree $node/it" 8 16

get_tree_is_harmless() { [ ! -e copy ] || is_same_tree tree copy; }
get_tree_is_done() { is_same_tree tree copy; }
run estoraje-files put tree $node/it
try_all get_tree "estoraje-files get $node/it copy" 12 4

# If rm is killed after its last delete, then the second one finds nothing of its own.
rm_tree_is_harmless() { gives tree; }
rm_tree_is_done() { prints '' list_keys it/; }
run estoraje-files put tree $node/it
try_all rm_tree "estoraje-files rm $node/it" 16 4

# Without any of its files, the list of an old tree may be another program's, and so it stays.
rm_old_tree_is_harmless() { gives tree/sub; }
rm_old_tree_is_done() { prints '' list_keys it/ && { [ "$code" != 0 ] || prints '' list_keys it.sha256; }; }
put_old_tree tree/sub it
try_all rm_old_tree "estoraje-files rm $node/it" 20 4

put_large_is_harmless() { has large || has larger; }
put_large_is_done() { has larger; }
run estoraje-files put large $node/it
try_all put_large "estoraje-files put larger $node/it" 4 4096

get_large_is_harmless() { [ ! -e copy ] || cmp large copy; }
get_large_is_done() { cmp large copy; }
run estoraje-files put large $node/it
try_all get_large "estoraje-files get $node/it copy" 4 4096

put_small_is_harmless() { has large || has small; }
put_small_is_done() { has small && prints '' list_keys it/; }
run estoraje-files put large $node/it
try_all put_small "estoraje-files put small $node/it" 4 4

ls_is_harmless() { :; }
ls_is_done() { [ "$code" != 0 ] || prints 'complete complete' sh -c 'cut -f 4 /run/said | xargs'; }
run estoraje-files put tree $node/it
put_old_tree tree/sub old
try_all ls "estoraje-files ls $node" 4 4

# A listing that is cut off within a key of config.d/ would name the key config.
# After a failure, nothing has changed, or else the undo brings all back.
list_values() { curl -s "$node/config.d/{a,b,c}" -w ' %{http_code},'; }
restore_is_harmless() {
    for saved in before-restore-*; do [ ! -d "$saved" ] || estoraje-restore -undo "$saved" $node || return 1; done
    prints ' 404,new 200,new 200,' list_values
}
restore_is_done() { prints 'old 200,old 200, 404,' list_values; }
store config.d/a=old config.d/b=old
run curl -f -d old "$node/config.d/$(printf %060d 0)[1-300]" -: -f -o /run/backup $node/_export
store config=1 config.d/b=new config.d/c=new && delete_keys config.d/a
try_all restore "estoraje-restore -exact -prefix config.d/ /run/backup $node" 4 8

missing_is_harmless() { prints new curl -s $node/config.d/b; }
missing_is_done() { prints 'old 200,new 200, 404,' list_values; }
store config.d/b=new
try_all missing "estoraje-restore -missing /run/backup $node" 4 8

# The backup needs no TMPDIR, and backup.sh fills its disk. A kill may come after it has its name.
backup_is_harmless() { [ -z "$(ls shelf)" ] || backup_is_done; }
backup_is_done() { set -- shelf/estoraje-* && estoraje-restore -dry-run "$1" $node; }
try_all backup "estoraje-backup shelf $node" 4 4

step "A full disk stops get, which leaves nothing there"
mkdir tight && run mount -t tmpfs -o size=8m none tight
head -c 9M large >medium
for file in large medium; do
    run put $file it
    fails 1 'No space left' get it tight/deep/copy
    run prints '' ls -A tight
done
run umount tight

step "Ctrl-C, a hangup and SIGTERM give one line and exit code 1, and a kill by name leaves nothing either"
run put tree tree
for signal in INT HUP TERM; do
    before 'GET tree/a.txt' "kill -s $signal \$PPID; exec sleep 600"
    is_refused 1 '^cannot get: stopped by a signal$' env --default-signal estoraje-files get $node/tree copy
done
before 'GET tree/a.txt' 'grep -la estoraje-file[s] /proc/[0-9]*/comm /proc/[0-9]*/cmdline | cut -d / -f 3 | xargs kill -KILL
    exec sleep 600'
get tree copy 2>/dev/null
run prints 137 echo $?
eventually has_left_nothing

step "A curl that gets only the start of its requests makes no other"
store config=1 config.d=1
wrap_curl 'asks "DELETE config.d" && printf "%s\n" "$config" >/run/config'
run remove config.d
mend_curl
for bytes in $(seq $(($(wc -c </run/config) - 40)) "$(wc -c </run/config)"); do
    head -c "$bytes" /run/config | curl -q --config - >/dev/null 2>&1
done
run prints config list_keys config

step "All steps have passed"
