#!/bin/sh
# make test-package: Build the archive, and install it as the guide says, also when that goes wrong.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS=zsh
. test/support/sandbox.sh

# has_rpath PROGRAM: glibc's loader says where it looks for libraries.
has_rpath() { LD_DEBUG=libs LD_TRACE_LOADED_OBJECTS=1 "$1" 2>&1 | grep 'PATH from file'; }
has_no_rpath() { "$1" -version && ! has_rpath "$1"; }

# list_files DIRECTORY
list_files() { (cd "$1" && find . -type f -printf '%p %m\n' | sort); }

# Like conda-forge's GCC, this one has an RPATH in its file specs, and none in builtin.specs.
mkdir /run/gcc
$CC -dumpspecs >/run/gcc/builtin.specs
sed '/^\*link_command:/{ n; s,$, -rpath /run/gcc/lib,; }' /run/gcc/builtin.specs >/run/gcc/specs
export CC="$CC -B/run/gcc/" CFLAGS=-O0
echo 'int main() {}' >/run/empty.c
run sh -c '$CC -o /run/empty /run/empty.c'
run has_rpath /run/empty

step "The server has no RPATH of the compiler's, but one that the user asks for"
run make -B install COMMANDS=.ops/estoraje-backup DESTDIR=/run/asked LDFLAGS=-Wl,-rpath,/run/asked
run has_rpath /run/asked/usr/local/bin/estoraje
run make -B install DESTDIR=/run/installed
run has_no_rpath /run/installed/usr/local/bin/estoraje
has_rpath /run/installed/usr/local/bin/estoraje-files && fail 'a command has the RPATH'

step "The archive has the files of make install, which belong to root, and no directory"
run sh -c 'umask 077 && make package'
archive=$(realpath build/estoraje-6.*-linux-*.tar.gz)
export archive
mkdir /run/unpacked && run tar -xf "$archive" -C /run/unpacked
run prints "$(list_files /run/installed)" list_files /run/unpacked
run diff -r /run/installed/usr/local/share /run/unpacked/usr/local/share
run has_no_rpath /run/unpacked/usr/local/bin/estoraje
run sh -c '! tar --numeric-owner -tvf "$archive" | grep -v "^-r.* 0/0 "'

step "Its commands need no C library"
for name in backup files restore; do run unshare --root /run/unpacked /usr/local/bin/estoraje-$name -help; done

step "A build that Debian 12 could not run gives no archive"
cp "$archive" /run/archive && rm "$archive" && archive=/run/archive
echo 'const char needed[] = "GLIBC_2.38";' >>ring.c
run sh -c '! make package 2>/run/reason && grep "needs GLIBC_2.38" /run/reason && ! ls build/*.tar.gz'

step "Without root, the recipes put the commands into the home directory"
run sh -c "$(recipe strip-components)"
for name in backup files restore; do run ~/.local/bin/estoraje-$name -help; done

# The block runs on a /usr/local of its own, of which we can take the space away.
mkdir /run/local && run mount -t tmpfs -o size=12m none /run/local
enter() { unshare -m sh -c 'mount --bind /run/local /usr/local && eval "$0"' "$1"; }
install=$(code "'s/\$/.new/'")
sum_files() { find /run/local -type f ! -name '*.new' ! -name filler -exec cksum {} + | sort; }

step "The guide installs it for all users, whatever the umask, and leaves old directories as they are"
mkdir -m 775 /run/local/bin
run enter "umask 077; $install"
run prints "$(list_files /run/unpacked/usr/local)" list_files /run/local
run prints '' find /run/local -type d ! -perm -555
run prints 775 stat -c %a /run/local/bin

step "The programs need nothing from the checkout"
cd / && rm -r "$checkout"
/run/local/bin/estoraje -dataPath /run/data 2>/dev/null &
node=$!
eventually curl -f -d value localhost:8000/key
run /run/local/bin/estoraje-backup /run localhost:8000
run sh -c '/run/local/bin/estoraje-restore -dry-run /run/estoraje-2* localhost:8000'
run /run/local/bin/estoraje-files ls localhost:8000

# fails_harmlessly COMMANDS
fails_harmlessly() {
    enter "$1" >/run/output 2>&1 && fail "this has succeeded: $1"
    run prints "$before" sum_files
}

step "An upgrade replaces nothing if its archive is unnamed or cut off, the disk is full, or tar is killed"
echo older >>/run/local/bin/estoraje-backup
before=$(sum_files)
fails_harmlessly "unset archive; $install"
head -c -100 "$archive" >/run/cut
fails_harmlessly "archive=/run/cut; $install"
find /run/local -name '*.new' -delete
cat /dev/zero >/run/local/filler 2>/dev/null
truncate -s -100K /run/local/filler
fails_harmlessly "$install"
rm /run/local/filler
fails_harmlessly "export TAR_OPTIONS='--checkpoint=5 --checkpoint-action=exec=\"kill -9 \$PPID\"'; $install"

step "It then succeeds, in each shell, and beside the running node"
for shell in bash dash zsh; do
    run env install="$install" unshare -m $shell -c 'mount --bind /run/local /usr/local && eval "$install"'
    run diff -r /run/unpacked/usr/local /run/local
done
run prints value curl -s localhost:8000/key
kill $node && wait $node

step "All steps have passed"
