# shellcheck shell=bash
# How estoraje-files and estoraje-restore stop: at their first failure, and together with
# all their processes. Each command is three processes:
#
#     The command   checks its arguments, starts the other two, and waits.
#     The worker    does all the work, in a process group and a directory of its own.
#     The janitor   reads from a pipe that only the command holds open. However the command
#                   ends, even by kill -9, the pipe ends too. The janitor then kills the
#                   worker's group, and deletes its directory.
#
# errexit alone would miss a failure in the background, or in a $(...) among the arguments of
# a command. So a failure in any subshell also calls `fail`, which kills the whole group.
#
# One gap is left. bash ignores every failure within a condition, which is whatever follows
# `if`, `while` or `!`, or comes before `&&` or `||`. So no condition in the worker calls a
# function that runs a program. Such a function prints its answer, and the caller assigns that
# to a variable before it tests it. Nor do we take a program's exit code as an answer, as those
# of grep and cmp are meant, since a failure could then pass for "no".
#
# The command defines the function `outcome`, which prints how its message of failure begins.

if [[ -z ${SRANDOM-} ]]; then
    echo "${0##*/} needs bash 5.1 or later" >&2
    exit 1
fi
set -o errexit -o errtrace -o nounset -o pipefail
shopt -s inherit_errexit nullglob
export LC_ALL=C

# Print 16 random hex digits.
random_name() { printf '%08x%08x\n' "$SRANDOM" "$SRANDOM"; }

# absolute PATH: The worker has another working directory.
absolute() { if [[ $1 == /* ]]; then printf %s "$1"; else printf %s "$PWD/$1"; fi; }

# ---- The worker. Its standard error is the file `errors`, and the user's is descriptor 3.

ERRORS_TITLE='The messages of programs:'

# warn MESSAGE: Print one line for the user. It replaces any line of `progress`.
warn() {
    progress ''
    printf '%s\n' "${1//[[:cntrl:]]/?}" >&3
}

# progress TEXT: On a terminal, show a line until the next one comes.
progress() { if [[ -t 3 ]]; then printf '\e[K%s\r' "$1" >&3; fi; }

# fail REASON: End the worker, from any of its subshells. The signal tells the command that
# the user has had a message.
fail() {
    set +o errexit
    trap - ERR
    warn "$(outcome): $1"
    kill -USR1 -- "-$worker"
    exit 1
}

# last_error DEFAULT: A program that has failed has usually said why.
last_error() {
    local reason=$1 line
    while IFS= read -r line; do
        case $line in
        '' | "$ERRORS_TITLE" | *--help*) ;;
        *'No space left'*) reason="$line; make room, also in ${work%/*}" ;;
        *) reason=$line ;;
        esac
    done 2>/dev/null <"$work/errors" || :
    printf '%s\n' "$reason"
}

# work_on FUNCTION: Tell the janitor which group to kill, and run the function in $work.
work_on() {
    local error
    worker=$BASHPID
    echo "$worker" >&9
    exec 9>&- 3>&2 </dev/null
    trap '' TTOU # The terminal sees us as a job in the background, but must let us write.

    error=$(mkdir -m 700 -- "$work" 2>&1) || fail "${error:-cannot create $work}"
    [[ -z ${CURL_CA_BUNDLE-} ]] || CURL_CA_BUNDLE=$(absolute "$CURL_CA_BUNDLE")
    export TMPDIR=$work
    cd -- "$work"

    # The first line takes a block of the disk, so a message still fits when the disk is full.
    { echo "$ERRORS_TITLE" >errors; } 2>/dev/null || fail "no space left in ${work%/*}"
    exec 2>>errors
    trap 'fail "$(last_error "${FUNCNAME[0]} has failed with code $?")"' ERR
    "$1"
    progress ''
}

# ---- The janitor. It is a new bash, so that whoever kills the command by name spares it.

# A dying process may still create a file, so rm gets a second try.
# shellcheck disable=SC2016 # The janitor expands these variables.
JANITOR='
    trap "" HUP INT TERM
    read -r worker
    read -r
    kill -KILL -- "-$worker"
    rm -rf -- "$WORK" ${ALSO:+"$ALSO"} || rm -rf -- "$WORK" ${ALSO:+"$ALSO"}'

# ---- The command.

# finish CODE [REASON]: Let the janitor clean up, and exit.
finish() {
    trap '' HUP INT TERM
    exec 9>&-
    wait "$janitor" 2>/dev/null || :
    if (($# > 1)); then echo "$(outcome): $2" >&2; fi
    exit "$1"
}

# Ctrl-Z reaches only the command, which passes it on.
suspend_worker() {
    kill -STOP -- "-$worker" "$$"
    kill -CONT -- "-$worker"
}

# supervise FUNCTION PARENT [DIRECTORY]: Run the function as the worker, in a new directory
# below PARENT, and exit. The janitor also deletes DIRECTORY, which the worker may create.
supervise() {
    local code pipe
    work=$(absolute "$2/estoraje-$(random_name)")

    # With job control, each process that we start in the background gets a group of its own.
    set -o monitor
    coproc { WORK=$work ALSO=${3-} exec "$BASH" -c "$JANITOR" >/dev/null 2>&1; }
    janitor=$! pipe=${COPROC[1]}
    exec 9>&"$pipe" {pipe}>&-
    trap 'finish 1 "stopped by a signal"' HUP INT TERM
    work_on "$1" &
    worker=$!
    set +o monitor

    trap suspend_worker TSTP
    while :; do
        wait "$worker" 2>/dev/null && finish 0
        code=$?
        case $(kill -l "$code" 2>/dev/null):$((code > 128)) in
        TSTP:1) ;;
        USR1:1) finish 1 ;;
        *) finish 1 "$(last_error "the worker has ended with code $code")" ;;
        esac
    done
}
