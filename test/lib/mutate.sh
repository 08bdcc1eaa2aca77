# mutate.sh - Shell functions that build the simulation with a mutated server.
#
# test/tools/mutants.sh and test/tools/puzzle.sh source this file, with the
# root of the repository as their working directory. The functions work by
# defining `mutant` and then sourcing the list, whose entries all call it.

MUTANT_LIST=test/sim/mutants.list

# Print the names of all mutants.
mutant_names() (
    mutant() { echo "$1"; }
    . "./$MUTANT_LIST"
)

# mutant_description NAME
mutant_description() (
    wanted=$1
    mutant() { [ "$1" != "$wanted" ] || echo "$2"; }
    . "./$MUTANT_LIST"
)

# mutant_apply NAME FILE
# Write the mutated server to FILE. Fail with a message if the mutant does not
# exist or if one of its edits changes nothing.
mutant_apply() (
    wanted=$1
    file=$2
    mutant() {
        [ "$1" = "$wanted" ] || return 0
        shift 2
        cp estoraje.c "$file" || exit 1
        for edit; do
            sed "$edit" "$file" >"$file.edited" || exit 1
            if cmp -s "$file" "$file.edited"; then
                echo "this edit no longer matches estoraje.c: $edit"
                exit 1
            fi
            mv "$file.edited" "$file"
        done
        exit 0
    }
    . "./$MUTANT_LIST"
    echo "there is no such mutant in $MUTANT_LIST"
    exit 1
)

# simulation_build DIRECTORY [COMPILER_FLAG...]
# Compile DIRECTORY/sim from the server in DIRECTORY/estoraje.c.
simulation_build() (
    directory=$1
    shift
    ${CC:-cc} -std=c11 -D_POSIX_C_SOURCE=200809L -pthread -O1 -w -I. "$@" \
        -DSERVER_SOURCE="\"$PWD/$directory/estoraje.c\"" \
        -o "$directory/sim" test/sim/main.c
)
