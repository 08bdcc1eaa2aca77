#!/bin/sh
# Run the scripts in test/scenarios/ and count the results (make scenarios).
#
# Usage: scenarios.sh [NAME...]
#
# NAME is the name of a script without ".sh". By default all scenarios run,
# which takes about 13 minutes. Set ESTORAJE to test another executable. The
# exit status is 1 if any scenario fails.
set -u
cd "$(dirname "$0")/../.." || exit 1

EXIT_SKIPPED=77

# The tour is a demonstration, not a test.
list_scenarios() {
    basename -s .sh test/scenarios/*.sh | grep -vx tour
}

if [ $# -eq 0 ]; then
    # shellcheck disable=SC2046 # The names contain no spaces.
    set -- $(list_scenarios)
fi
for name in "$@"; do
    if ! list_scenarios | grep -qxF -- "$name"; then
        echo "There is no scenario named '$name'. The scenarios are:" >&2
        list_scenarios | sed 's/^/  /' >&2
        exit 2
    fi
done

passed=0
failed=0
skipped=0
for name in "$@"; do
    "test/scenarios/$name.sh"
    case $? in
    0) passed=$((passed + 1)) ;;
    "$EXIT_SKIPPED") skipped=$((skipped + 1)) ;;
    *) failed=$((failed + 1)) ;;
    esac
done
echo "$passed passed, $failed failed, $skipped skipped"
[ $failed -eq 0 ]
