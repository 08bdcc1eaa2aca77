# shellcheck shell=sh
# What lab.sh and test.sh know of the stages.
#
# A stage such as 1-register has two files in stages/. In NAME.skeleton, a line like
# "@ is_older" stands for that function of estoraje.c. NAME.trials has paragraphs.
# The first is a hint for random stories. Each other one is a hint and a story.

STAGES=$(for file in test/lab/stages/*.skeleton; do basename "$file" .skeleton; done)

# functions_of STAGE...
functions_of() {
    for name; do sed -n 's/^@ //p' "test/lab/stages/$name.skeleton"; done | xargs
}

# find_functions MODE NAMES SOURCE
find_functions() { awk -v mode="$1" -v names="$2" -f test/lab/functions.awk "$3"; }

# print_skeleton STAGE
print_skeleton() {
    while IFS= read -r line; do
        case $line in
        '@ '*) find_functions empty "${line#@ }" estoraje.c || return ;;
        *) printf '%s\n' "$line" ;;
        esac
    done <"test/lab/stages/$1.skeleton"
}

# stages_up_to STAGE
stages_up_to() { echo "$STAGES" | sed "/^$1\$/q"; }
