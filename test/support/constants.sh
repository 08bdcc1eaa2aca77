#!/bin/sh
# Copy C from stdin to stdout, and give some of its constants other values.
#
# Usage: constants.sh NAME=VALUE...
#
# A VALUE need not be known to the compiler, and other constants may derive from
# it. So each constant at the top level becomes a macro of the same type, and no
# line moves. The script fails if the source lacks a NAME.
exec awk '
    BEGIN {
        for (i = 1; i < ARGC; i++) {
            name = substr(ARGV[i], 1, index(ARGV[i], "=") - 1)
            values[name] = substr(ARGV[i], length(name) + 2)
        }
        ARGC = 1
    }
    /^constexpr [a-z0-9_]+ [A-Z0-9_]+ =/ {
        type = $2
        name = $3
        text = $0
        for (lines = 0; text !~ /;/ && getline > 0; lines++) text = text $0
        value = substr(text, index(text, "=") + 1)
        sub(/;.*/, "", value)
        if (name in values) value = values[name]
        delete values[name]
        printf "#define %s ((%s)(%s))\n", name, type, value
        while (lines-- > 0) print ""
        next
    }
    { print }
    END {
        for (name in values) {
            print "The source has no constant named " name "." | "cat >&2"
            exit 1
        }
    }' "$@"
