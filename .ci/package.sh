#!/bin/sh
# make package: Build an archive of the files that `make install` installs.
#
# Usage: package.sh COMPILER [FLAG...]
#
# A program runs on any glibc that has the symbols which it names. We want the
# archive to run on Debian 12, even if it is built on a later system.
set -eu
OLDEST_GLIBC=2.36
work=build/package
release=$(sed -n 's/^#define RELEASE "\([^"]*\)".*/\1/p' estoraje.c)
archive=build/estoraje-$release-linux-$("$@" -dumpmachine | cut -d - -f 1).tar.gz

rm -rf $work
mkdir -p $work
"$@" -c -o $work/estoraje.o estoraje.c
"$@" -c -o $work/ring.o ring.c

# For C23, glibc 2.38 has new symbols for these functions. They only add binary
# numbers like 0b101, which we never ask for.
"$("$@" -print-prog-name=objcopy)" --redefine-sym __isoc23_strtol=strtol \
    --redefine-sym __isoc23_strtoll=strtoll --redefine-sym __isoc23_sscanf=__isoc99_sscanf $work/estoraje.o
"$@" -o $work/estoraje $work/estoraje.o $work/ring.o

needed=$({ echo GLIBC_$OLDEST_GLIBC && grep -aoE 'GLIBC_2\.[0-9]+' $work/estoraje; } | sort -V | tail -n 1)
if [ "$needed" != GLIBC_$OLDEST_GLIBC ]; then
    echo "This build needs $needed, but Debian 12 has $OLDEST_GLIBC; build the archive there." >&2
    exit 1
fi

# The commands are linked statically, so that they also run on a Linux without glibc.
commands=$(for name in backup files restore; do echo $work/estoraje-$name; done | xargs)
# shellcheck disable=SC2086 # This is a list.
make -s $commands LDFLAGS="${LDFLAGS-} -static -s"

# The archive has no directories, whose owners and modes tar would impose on the system.
make -s install EXECUTABLE=$work/estoraje COMMANDS="$commands" DESTDIR=$work/root >/dev/null
find $work/root -type f -printf '%P\n' | LC_ALL=C sort >$work/files
tar -czf $work/archive -C $work/root --owner=root:0 --group=root:0 -T "$PWD/$work/files"
mv $work/archive "$archive"
rm -r $work
echo "The archive is $archive."
