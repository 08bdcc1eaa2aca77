#!/bin/sh
# puzzle.sh - there is an error in the program: where?
#
#   make puzzle        plants one in build/puzzle/estoraje.c, and shows a history
#                      in which it did harm; later it says whether it is mended
#   make puzzle hint   names the function, and then the rule
#   make puzzle new    begins another one
set -u
cd "$(dirname "$0")/.." || exit 1
at=build/puzzle

# Runs so many histories with the program as it is there; fails if one does.
simulate() {
    "${CC:-cc}" -std=c11 -D_POSIX_C_SOURCE=200809L -O1 -w -pthread \
        $at/test/sim.c -o $at/sim || exit 1
    HISTORIES=$1 $at/sim >$at/out 2>&1
}

# Plants one of the errors of `make plants`, by chance, so that clients see it.
begin() {
    rm -rf $at
    mkdir -p $at/test
    cp ring.c ring.h $at
    cp -R test/sim.c test/lib $at/test
    names=
    plant() { names="$names $1"; }
    . test/plants
    # shellcheck disable=SC2086
    set -- $names
    shift $(($(od -An -N2 -tu2 /dev/urandom) % $#))
    name=$1
    plant() {
        [ "$1" = "$name" ] || return 0
        echo "$2" >$at/rule
        cp estoraje.c $at/planted.c
        shift 2
        for edit; do
            sed "$edit" $at/planted.c >$at/estoraje.c
            cp $at/estoraje.c $at/planted.c
        done
    }
    . test/plants
    { ! simulate 1000 && grep -q '^SEED=.* is not linearizable' $at/out; } || begin
}

# Of the histories that failed, the one that does so first: what happened to the
# key and its partition at that time, and what changed the epoch before.
show() {
    seed=$(sed -n 's/^\(SEED=[0-9]*\): .* not linearizable.* to \([0-9.]*\))$/\2 \1/p' $at/out |
        sort -n | sed -n '1s/.* //p')
    env "${seed:-SEED=1}" HISTORIES=1 $at/sim >$at/history 2>&1
    awk '/^SEED=/ { split($0, word, "#"); wrong = "#" int(word[2]) " " }
         { line[NR] = $0; if (index($0, "answers: " wrong)) here = NR }
         END { for (i = 2; i <= here + 12; i++)
                   if (i > here - 40 || line[i] !~ /: open|answers/) print line[i]
               print "\n" line[1] }' $at/history
    cat <<'END'

Clients use one key. "write 7 if 5" is done only if the value is 5, else it is
refused; "read 0" finds none; what failed was certainly not done. Of each node
you see the last record that it has of the key's partition, which has other keys,
too. One that is not named after "of" is a guest: "closed" means that it gets the
log. One that "is out" does not take part yet. h5 is etcd.
What is wrong with build/puzzle/estoraje.c? Mend it, and say: make puzzle
END
}

case ${1-} in
hint)
    diff -pU0 estoraje.c $at/planted.c | sed -n 's/^@@.*@@ /it is in: /p'
    [ ! -e $at/hinted ] || echo "what is wrong: $(cat $at/rule)"
    : >$at/hinted
    ;;
new) begin && show ;;
*)
    if [ ! -e $at/planted.c ]; then
        begin
    elif ! cmp -s $at/estoraje.c $at/planted.c && simulate 5000; then
        echo "The cluster holds in 5,000 histories. It was: $(cat $at/rule)"
        exit
    fi
    show
    ;;
esac
