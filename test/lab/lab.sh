#!/bin/sh
# The lab, which README.md in this directory describes.
#
# Usage: lab.sh grade SIM [STAGE]   Grade that stage, or go on with the next one.
#        lab.sh judge SIM DIRECTORY Grade all stages afresh, for a teacher.
#        lab.sh hint                Print a hint for the last failure.
#        lab.sh start SIM           Start a real cluster, once all stages pass.
#        lab.sh stop
#
# WORK has the student's files, which we create but never change. All else is in
# BUILD. A stage tries all its stories, however long that takes. LAB_SECONDS only
# limits the time for making one shorter. The grader's own tests set LAB_TRIES.
#
# shellcheck disable=SC2046,SC2086 # Lists of stages are split into words.
set -u
. test/lab/stages.sh
WORK=${LAB_WORK:-test/lab/mine}
BUILD=${LAB_BUILD:-build/lab}
CLUSTER=$WORK/cluster
: "${CC:=cc}" "${LAB_SECONDS:=20}" "${LAB_TRIES:=}"

# The simulation exits with this if a story goes wrong.
CHECK_FAILED=3

# These settings of other commands would change what the simulation does.
unset FIRST SEARCH STORY TRIAL TRIES SEED

# count_tries STAGE: Print its number of random stories. The last stages have the
# most kinds of fault, and try the code of the earlier ones too.
count_tries() {
    case $1 in
    [123]-*) echo "${LAB_TRIES:-400}" ;;
    *) echo "${LAB_TRIES:-1200}" ;;
    esac
}

title() { echo "Stage ${1%%-*}"; }

# ---- Building.

# splice STAGE...: Write a server that has the student's code for these stages.
splice() {
    {
        echo '#line 1 "estoraje.c"'
        find_functions without "$(functions_of "$@")" estoraje.c || exit 1
        echo '#include "test/lab/helpers.inc"'
        for name; do echo "#include \"$WORK/$name.c\""; done
    } >"$BUILD/server.c"
}

# Print a name that the student's files define, although the server has it too. The
# compiler then points to both places, at least one of which is not the student's.
find_clash() {
    awk -F "'" -v work="$WORK/" '
        /error: / && name != "" { exit }
        /error: .*(redefinition|redeclar|conflicting type|defined as wrong kind)/ { name = $2 }
        /(error|note): / && name != "" && !index($0, work) { print name; exit }
        /error: / && name == "" { exit }' "$BUILD/compiler"
}

# Print the compiler's first error, with the lines that it quotes.
print_error() {
    echo "Your code does not compile:"
    echo
    awk '/error: / && !found { found = 1; sub(/^\.\//, ""); print; next }
        found && /^ / { print; next }
        found { exit }
        END { exit !found }' "$BUILD/compiler" || cat "$BUILD/compiler"
    clash=$(find_clash)
    case " $(functions_of $STAGES) " in
    *" $clash "*) echo "$clash() must keep its declaration, and belongs into its own stage." ;;
    *) [ -z "$clash" ] || echo "The server already has the name $clash, so give yours another." ;;
    esac
    echo 'There is no hint for an error of the compiler.' >"$BUILD/hint"
}

# Let the compiler judge the server, and pass on what it says of the student's files.
check_syntax() {
    LC_ALL=C $CC -std=c23 -I. --embed-dir=. -Wall -Wno-unused-function -Werror=return-type \
        -c -o "$BUILD/server.o" "$BUILD/server.c" 2>"$BUILD/compiler" ||
        { print_error && return 1; }
    missing=$(sed -n "s/.*'\([a-z_]*\)' .*\(never\|but is not\) defined.*/\1/p" "$BUILD/compiler")
    [ -z "$missing" ] ||
        { echo "Your files in $WORK must define these functions:" $missing && return 1; }
    grep -F "$WORK/" "$BUILD/compiler" | sed -n '/: warning: /{ s|^\./||; p; }'
}

# build_for_simulation FLAG: -O0 builds sooner, and -O1 pays for many stories.
build_for_simulation() {
    LC_ALL=C test/sim/build.sh "$BUILD/server.c" "$BUILD" -I. -g1 "$1" 2>"$BUILD/compiler" ||
        { print_error && return 1; }
}

# ---- Grading.

# search [SETTING=VALUE...]: Return false if a story goes wrong, and save it. Only
# the search's last line shows that it has come to its end.
search() {
    env SEARCH="$LAB_SECONDS" "$@" "$SIM" "$BUILD/server.so" >"$BUILD/found" 2>"$BUILD/errors"
    case $? in
    0) grep -q '^None of .* went wrong' "$BUILD/found" && return 0 ;;
    "$CHECK_FAILED") grep '^>' "$BUILD/found" >"$BUILD/story" && return 1 ;;
    esac
    echo "The simulation has ended early, and so has no verdict."
    cat "$BUILD/errors"
    exit 1
}

# tell FILE: Run a story, and say why it goes wrong.
tell() {
    STORY=$1 EXPLAIN=1 HAS_BUG=1 OWN_CODE=$WORK/ "$SIM" "$BUILD/server.so" 2>"$BUILD/why"
}

# print_paragraph STAGE NUMBER
print_paragraph() {
    awk -v RS= -v number="$2" 'NR == number { print; found = 1 } END { exit !found }' \
        "test/lab/stages/$1.trials"
}

# pass_trials STAGE: Return false if one of its stories goes wrong.
pass_trials() {
    number=2
    while print_paragraph "$1" $number >"$BUILD/paragraph"; do
        grep '^>' "$BUILD/paragraph" >"$BUILD/trial"
        grep -v '^>' "$BUILD/paragraph" >"$BUILD/hint"
        search TRIAL="$BUILD/trial" || return
        number=$((number + 1))
    done
}

# pass_stories STAGE: Try the stage's own stories, the earlier ones, and random ones.
pass_stories() {
    for name in $1 $(stages_up_to "$1" | sed '$d'); do
        pass_trials "$name" || return
    done
    print_paragraph "$1" 1 >"$BUILD/hint"
    tries=$(count_tries "$1")
    [ "$tries" -le 400 ] || build_for_simulation -O1 || exit 1
    search STAGE="${1%%-*}" TRIES="$tries"
}

# Wrong code may send thousands of messages. Keep the first and the last of a command.
shorten() {
    awk 'function flush(i) {
            for (i = 1; i <= count; i++)
                if (i <= 25 || i > count - 10) print lines[i]
                else if (i == 26) print "  ... " count - 35 " more lines ..."
            count = 0
        }
        /^>/ { flush(); print; next }
        { lines[++count] = $0 }
        END { flush() }'
}

# add_details STAGE: Print the story with a command that draws its messages. In stage 5, the first
# writes only supply something to delete, so we leave theirs out.
add_details() {
    start=2
    [ "${1%%-*}" != 5 ] || start=$(awk 'NR > 1 && $2 != "put" { exit } END { print NR }' "$BUILD/story")
    awk -v start="$start" 'NR == start { print "> messages in detail" } { print }' "$BUILD/story"
}

# explain STAGE: The short story comes last, where it stays on the screen.
explain() {
    add_details "$1" >"$BUILD/detailed"
    echo "$(title "$1") fails. These are the messages of a story that goes wrong:"
    echo
    tell "$BUILD/detailed" | shorten
    printf '\n%s\n\n' 'The same story, in short:'
    tell "$BUILD/story" | tee "$BUILD/told"
    echo
    cat "$BUILD/why"

    if ! grep -q '<== WRONG' "$BUILD/told"; then
        echo "This story has ended early. Does your code end the process, or write to the"
        echo "wrong memory?"
    elif [ "${1%%-*}" != 1 ] && splice "$1" && build_for_simulation -O0 >/dev/null &&
        tell "$BUILD/story" >/dev/null; then
        echo "This story goes right with the real code of the earlier stages, so the"
        echo "mistake is probably in one of your earlier files."
    fi
}

# grade STAGE: The earlier stages have the student's code too.
grade() {
    rm -f "$BUILD/hint"
    splice $(stages_up_to "$1")
    check_syntax && build_for_simulation -O0 || return
    pass_stories "$1" || { explain "$1" && return 1; }
    rm -f "$BUILD/hint"
}

# create STAGE: With -C, the shell would refuse to overwrite a file.
create() {
    print_skeleton "$1" >"$BUILD/skeleton" || exit 1
    mkdir -p "$WORK" && (set -C && cat "$BUILD/skeleton" >"$WORK/$1.c") || exit 1
    echo "$(title "$1") is in $WORK/$1.c. Write its functions, and run \`make lab\` again."
    [ "${1%%-*}" != 1 ] || echo 'Read test/lab/README.md first.'
}

# print_checksum STAGE: A stage that has passed is graded again only if this changes.
print_checksum() {
    {
        count_tries "$1"
        for name in $(stages_up_to "$1"); do cat "$WORK/$name.c"; done
        cat estoraje.c ring.[ch] test/sim/* test/lab/*.* test/lab/stages/*
    } | cksum
}

advise() { echo "Change your code, and run \`make lab\` again. For a hint, run \`make lab-hint\`."; }

# Grade the stages in order. Exit at the first that fails, or that is new.
grade_all() {
    for stage in $STAGES; do
        [ -e "$WORK/$stage.c" ] || { create "$stage" && exit "$1"; }
        checksum=$(print_checksum "$stage")
        if [ "$checksum" != "$(cat "$BUILD/$stage.passed" 2>/dev/null)" ]; then
            grade "$stage" || { advise && exit 1; }
            echo "$checksum" >"$BUILD/$stage.passed"
        fi
        echo "$(title "$stage") passes."
    done
}

# judge DIRECTORY: Trust no earlier result, create no file there, and fail unless
# all stages pass.
judge() {
    WORK=${1%/} LAB_TRIES=''
    [ -d "$WORK" ] || { echo "Name a student's directory: make lab-grade DIR=..." >&2 && exit 2; }
    BUILD=$(mktemp -d) || exit 1
    trap 'rm -rf "$BUILD"' EXIT
    trap 'exit 1' HUP INT TERM
    for stage in $STAGES; do
        [ -f "$WORK/$stage.c" ] || { echo "$(title "$stage") fails: $WORK has no $stage.c." && exit 1; }
        grade "$stage" || exit 1
        echo "$(title "$stage") passes."
    done
    echo 'All stages pass.'
}

# ---- A real cluster. cluster.sh runs ./estoraje in the directory above its own.

# run_cluster COMMAND: Its advice must name our commands and our directory.
run_cluster() {
    mkdir -p "$CLUSTER/.ops" && cp .ops/cluster.sh "$CLUSTER/.ops" || exit 1
    port=${PORT:-$(cat "$CLUSTER/data/port" 2>/dev/null || echo 8200)}
    output=$(PORT=$port sh "$CLUSTER/.ops/cluster.sh" "$1" 2>&1)
    status=$?
    printf '%s\n' "$output" | sed "s/make st\(op\|art\)/make lab-st\1/g; s| data/| $CLUSTER/data/|g"
    return $status
}

start() {
    grade_all 1
    splice $STAGES
    mkdir -p "$CLUSTER" || exit 1
    $CC -std=c23 -pthread -O2 -g -w -I. --embed-dir=. -DCOMMIT='"+lab"' \
        -o "$CLUSTER/estoraje" "$BUILD/server.c" ring.c && run_cluster start
}

SIM=${2-}
mkdir -p "$BUILD" || exit 1
case $1 in
grade)
    [ $# = 2 ] || { grade "$3"; exit; }
    grade_all 0
    echo "All stages pass. To start a real cluster on your code, run \`make lab-start\`."
    ;;
judge) judge "$3" ;;
hint) cat "$BUILD/hint" 2>/dev/null || echo "A hint needs a failure, so run \`make lab\` first." ;;
start) start ;;
stop)
    [ -d "$CLUSTER" ] || { echo 'No cluster of the lab is running.' && exit; }
    run_cluster stop
    ;;
esac
