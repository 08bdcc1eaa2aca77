#!/bin/sh
# make test-faults: Disturb estoraje-files and estoraje-restore at each of their steps. One of their
# programs fails, or they get kill -9 after it, or TMPDIR is too small. Afterwards, the result must be
# right or the exit code not 0, no other key may have changed, and the same command must succeed.
#
# By default, we try every 29th step. `make test-faults STRIDE=1` tries all, in about half an hour.
#
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
. test/support/commands.sh
stride=${STRIDE:-29}

# The commands get only these programs. Each takes the next number, and acts if that is $STEP. The
# janitor's rm has no number, since nobody can clean up after it.
mkdir /run/programs
for program in awk cat chmod comm cp curl cut date dd find flock grep head ln mkdir mv od paste realpath rm sed \
    sha256sum sort stat sync tail touch tr truncate wc xargs; do
    cat >/run/programs/$program <<END
#!/bin/sh
real=$(command -v $program)
[ -z "\${WORK-}" ] || exec \$real "\$@"
set -C && number=1
until { true >/run/numbers/\$number; } 2>/dev/null; do number=\$((number + 1)); done
[ \$number = \$STEP ] || exec \$real "\$@"
echo "\$FAULT at step \$number: $program" >|/run/fault
[ \$FAULT = kill ] || exit 1
\$real "\$@"
read -r pid </run/pid && kill -KILL \$pid && exec sleep 600
END
done
chmod +x /run/programs/*
ln -s "$(command -v bash)" "$(command -v sleep)" /run/programs

# disturb FAULT STEP: Run $command with those programs.
disturb() {
    rm -rf /run/numbers && mkdir /run/numbers && echo "no $1 at step $2" >/run/fault
    FAULT=$1 STEP=$2 sh -c "echo \$\$ >/run/pid; PATH=/run/programs; exec /run/bin/$command" >/run/said 2>&1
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
    delete_keys && rm -rf copy copy.part-* fetched before-restore-*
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
    steps=$(find /run/numbers -type f | wc -l)
    step "$command, which has $steps steps"

    # Each case and each fault begins at another step.
    for number in $(seq $((cases * 3 % stride + 1)) "$stride" "$steps"); do trial disturb fail "$number"; done
    for number in $(seq $(((cases * 3 + stride / 2) % stride + 1)) "$stride" "$steps"); do trial disturb kill "$number"; done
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
    rm -rf fetched fetched.part-*
    estoraje-files get $node/it fetched || return 0
    for path; do ! diff -r --no-dereference "$path" fetched || return 0; done
    false
}
has() { gives "$1" && test -e fetched; }

head -c 16777217 /dev/urandom >large
head -c 16777217 /dev/urandom >larger
echo small >small
mkdir -p tree/empty tree/sub && ln -s sub/run tree/link && echo text >tree/a.txt
echo 'echo' >tree/sub/run && chmod +x tree/sub/run
for number in $(seq 60); do echo "$number" >"tree/sub/$(printf %060d "$number")"; done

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

rm_old_tree_is_harmless() { gives tree/sub; }
rm_old_tree_is_done() { prints '' list_keys it/ && prints '' list_keys it.sha256; }
put_old_tree tree/sub it
try_all rm_old_tree "estoraje-files rm $node/it" 20 4

put_large_is_harmless() { has large || has larger; }
put_large_is_done() { has larger; }
run estoraje-files put large $node/it
try_all put_large "estoraje-files put larger $node/it" 4 2048

get_large_is_harmless() { [ ! -e copy ] || cmp large copy; }
get_large_is_done() { cmp large copy; }
run estoraje-files put large $node/it
try_all get_large "estoraje-files get $node/it copy" 4 2048

put_small_is_harmless() { gives large small; }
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
try_all restore "estoraje-restore -exact -prefix config.d/ /run/backup $node" 4 2048

missing_is_harmless() { prints new curl -s $node/config.d/b; }
missing_is_done() { prints 'old 200,new 200, 404,' list_values; }
store config.d/b=new
try_all missing "estoraje-restore -missing /run/backup $node" 32768 4096

step "Ctrl-C, a hangup and SIGTERM give one line and exit code 1, also while put sums"
wrap sha256sum 'touch /run/sums; exec sleep 600'
for signal in INT HUP TERM; do
    rm -f /run/sums
    (eventually test -e /run/sums && kill -s $signal "$(cat /run/pid)") &
    is_refused 1 '^cannot put: stopped by a signal$' \
        env --default-signal sh -c "echo \$\$ >/run/pid; exec estoraje-files put tree $node/it"
done

step "Ctrl-Z stops the worker too, and it then goes on"
wrap sha256sum 'echo $$ >/run/sums; until [ -e /run/go ]; do sleep 0.1; done'
rm /run/sums
estoraje-files put tree $node/it >/dev/null &
eventually test -s /run/sums
kill -s TSTP $!
eventually grep '^State:.*stopped' "/proc/$(cat /run/sums)/status"
eventually grep '^State:.*stopped' /proc/$!/status
touch /run/go && kill -s CONT $!
run wait $!

step "All steps have passed"
