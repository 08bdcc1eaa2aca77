#!/bin/sh
# make test-lab: Check that the lab's grader passes what is right, and nothing else.
# It works in directories of its own, and leaves a student's files alone.
#
# Usage: test.sh SIM
set -u
. test/lab/stages.sh
SIM=$1
mkdir -p build && scratch=$(mktemp -d build/lab-test-XXXXXX) || exit 1
trap 'use cluster; lab stop >/dev/null; rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM

lab() { test/lab/lab.sh "$@"; }

# use NAME: Go on as a student of that name.
use() {
    export LAB_WORK="$scratch/$1/mine" LAB_BUILD="$scratch/$1/build"
    output=$scratch/$1/output
    mkdir -p "$LAB_WORK"
}

fail() {
    cat "$output"
    echo "FAILED: $1"
    exit 1
}

# says PATTERN: The last output must have such a line.
says() { grep -Eq -- "$1" "$output" || fail "nothing matches $1"; }

# solve SOURCE: Take the bodies of all stages from a server.
solve() {
    for each in $STAGES; do
        find_functions whole "$(functions_of "$each")" "$1" >"$LAB_WORK/$each.c" || exit 1
    done
}

# unpack FILE: Take all stages from a file in which a line with "Stage" begins each.
unpack() {
    awk -v directory="$LAB_WORK" '$2 == "Stage" { file = directory "/" $3 ".c" } file { print >file }' "$1"
}

# A student gets each stage in turn. It fails while empty, and passes with its real bodies.
# `make test-counterexample` gives those far more random stories.
test_stages() {
    use real
    export LAB_TRIES=25
    for stage in $STAGES; do
        lab grade "$SIM" >"$output" || fail "the stages before $stage do not pass"
        says "is in $LAB_WORK/$stage.c"
        LAB_SECONDS=0 lab grade "$SIM" >"$output" && fail "an empty $stage passes"
        says "^Stage ${stage%%-*} fails"
        says '<== WRONG'
        print_skeleton "$stage" | cmp - "$LAB_WORK/$stage.c" || fail "$stage has been changed"
        find_functions whole "$(functions_of "$stage")" estoraje.c >"$LAB_WORK/$stage.c"
    done
    lab grade "$SIM" >"$output" || fail 'the real bodies do not pass'
    says '^All stages pass'
    unset LAB_TRIES
    echo 'Empty stages fail, and the real bodies pass.'
}

# The cluster must run the student's code, so that code leaves a line in its logs.
test_other_style() {
    use cluster
    lab start "$SIM" >"$output" && fail 'a cluster starts although no stage has passed'
    unpack test/lab/other-style.txt
    sed -i 's/^    op_seal_draft(op);/& say("chosen in another style");/' "$LAB_WORK/1-register.c"

    port=$((20000 + $$ % 1000 * 10))
    PORT=$port lab start "$SIM" >"$output" || fail 'a solution in another style does not pass'
    says 'make lab-stop'
    [ "$(curl -q -fsS --noproxy '*' -d hello localhost:$port/x --next \
        -fsS --noproxy '*' localhost:$((port + 1))/x)" = hello ] || fail 'the cluster does not work'
    grep -q 'chosen in another style' "$LAB_WORK/cluster/data/node1.log" ||
        fail "the cluster does not run the student's code"
    lab stop >"$output" || fail 'the cluster does not stop'
    says 'has stopped'
    echo 'A solution in another style passes, and runs a real cluster.'
}

# A teacher's command fails unless all stages pass, and creates no file.
test_teacher() {
    use frugal
    unpack test/lab/frugal-style.txt
    lab grade "$SIM" 5-forgetting >"$output" || fail 'a frugal solution does not pass'

    rm "$LAB_WORK/2-linearizability.c"
    lab judge "$SIM" "$LAB_WORK" >"$output" && fail 'a directory passes without stage 2'
    says '^Stage 1 passes'
    says '^Stage 2 fails: .* has no 2-linearizability.c'
    [ ! -e "$LAB_WORK/2-linearizability.c" ] || fail "a teacher's command creates a file"
    lab judge "$SIM" '' >"$output" 2>&1 && fail 'no directory at all passes'
    echo 'A frugal solution passes, and an incomplete one fails for a teacher.'
}

# Each solution in wrong.list must fail the stage with which its name begins.
test_wrong_solutions() {
    use wrong
    # shellcheck disable=SC2013 # A name is one word.
    for mutant in $(sed -n 's/^mutant \([^ ]*\).*/\1/p' test/lab/wrong.list); do
        MUTANTS=test/lab/wrong.list test/sim/mutants.sh --plant "$mutant" "$scratch/wrong.c" >/dev/null &&
            solve "$scratch/wrong.c" || exit 1
        stage=$(echo "$STAGES" | grep "^${mutant%%-*}-")
        LAB_SECONDS=0 lab grade "$SIM" "$stage" >"$output" && fail "$stage misses $mutant"
        says '<== WRONG'
    done
    echo 'The solutions of wrong.list fail.'
}

# Each mutant that changes a stage's functions must fail that stage, with a hint.
test_mutants() {
    use sound && solve estoraje.c
    sound=$LAB_WORK
    use mutant
    caught=''
    # shellcheck disable=SC2013 # A name is one word.
    for mutant in $(sed -n 's/^mutant \([^ ]*\).*/\1/p' test/sim/mutants.list); do
        test/sim/mutants.sh --plant "$mutant" "$scratch/mutant.c" >/dev/null || exit 1
        solve "$scratch/mutant.c"
        for stage in $STAGES; do
            ! cmp -s "$sound/$stage.c" "$LAB_WORK/$stage.c" || continue
            LAB_SECONDS=0 lab grade "$SIM" "$stage" >"$output" && fail "$stage misses $mutant"
            says '<== WRONG'
            ! grep -q 'earlier files' "$output" || fail "$stage blames earlier stages for $mutant"
            lab hint | grep -q '?' || fail "there is no hint for $mutant"
            caught="$caught $mutant"
        done
    done
    [ "$(echo "$caught" | wc -w)" -ge 20 ] || fail "only these mutants are in the lab:$caught"
    echo "The grader catches these mutants:$caught"
}

# breaks STATEMENT PATTERN: With that statement in line 2 of stage 1, we must say so.
breaks() {
    solve estoraje.c
    sed -i "1a $1" "$LAB_WORK/1-register.c"
    LAB_SECONDS=0 lab grade "$SIM" >"$output" && fail "stage 1 passes with $1"
    says "$2"
}

test_messages() {
    use careless
    place="$LAB_WORK/1-register.c:2"
    breaks 'int missing_semicolon' "^$LAB_WORK/1-register.c:[23]:.*error: "
    breaks 'assert(a.time == 17);' "fails the assertion in is_older.*$place: a.time == 17"
    breaks '*(volatile int *)a.time = 1;' "crashes \(Segmentation fault\), at $place "
    breaks 'while (true) a.time++;' "is in an endless loop, at $place "
    breaks 'is_older(a, b);' "crashes .*, at $LAB_WORK/1-register.c:[12] "
    breaks 'exit(0);' "exits unasked, at $place "
    breaks '(exit)(0);' 'This story has ended early'
    breaks 'return 0; } static bool op_step(struct version a, struct version b) {' 'already has the name op_step,'

    # This read fetches again and again, until its time is up.
    solve estoraje.c
    sed -i 's/op->version.time == 0 ? DONE : //' "$LAB_WORK/1-register.c"
    LAB_SECONDS=0 lab grade "$SIM" >"$output" && fail 'a read may fetch the version 0'
    says 'a gives up while [A-Z]+; answered: '
    [ "$(wc -l <"$output")" -le 80 ] || fail 'the diagram is endless'

    : >"$LAB_WORK/1-register.c"
    lab grade "$SIM" >"$output" && fail 'a file without functions passes'
    says 'must define these functions:.* write_choose'

    # This mistake of stage 1 shows only in stage 5.
    solve estoraje.c
    sed -i 's/time = MAX.*/time = op->version.time + 1;/' "$LAB_WORK/1-register.c"
    LAB_SECONDS=0 lab grade "$SIM" 5-forgetting >"$output" && fail 'a version may ignore the clock'
    says 'one of your earlier files'

    solve estoraje.c
    sed -i 's/confirmed_at + GRACE/e->version.time + GRACE/' "$LAB_WORK/5-forgetting.c"
    LAB_SECONDS=0 lab grade "$SIM" 5-forgetting >"$output" && fail 'the grace period may begin early'
    says '^A client read x=1 at c, after'

    test/sim/mutants.sh --plant not-while-compacting "$scratch/careless.c" >/dev/null && solve "$scratch/careless.c"
    lab grade "$SIM" 5-forgetting >"$output" && fail 'a tombstone may go during a compaction'
    says 'a compacts its log, and copies x=1'
    [ "$(wc -l <"$output")" -le 80 ] || fail 'the story of the compaction is long'

    # A failure is short, and has a sentence and a diagram.
    test/sim/mutants.sh --plant write-back "$scratch/careless.c" >/dev/null && solve "$scratch/careless.c"
    lab grade "$SIM" 2-linearizability >"$output" && fail 'a read need not write back'
    says '^A client read x=1 at ., after a read at . had returned x=2\.$'
    says "o HAVE v2 .*holders of v2: "
    [ "$(sed -n '/in short/,$p' "$output" | grep -c '^>')" -le 10 ] || fail 'the story is long'
    echo "Errors, crashes and endless loops name the student's line."
}

# Both halves take about equally long.
(test_stages && test_messages && test_teacher && test_wrong_solutions) &
(test_other_style && test_mutants)
status=$?
wait $! && [ $status = 0 ]
