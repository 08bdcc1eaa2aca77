#!/bin/sh
# Put the Rust coreutils, which Ubuntu has by default, into build/rust-coreutils/bin.
#
# Those of a stable Debian are far older, so we unpack them from Debian testing. They need its
# newer C library, so we unpack that too, and let the program name it. This needs no privileges.
set -eu
.ops/need.sh apt-get:apt patchelf
top=$PWD/build/rust-coreutils
[ ! -e "$top/bin" ] || exit 0
rm -rf "$top"
mkdir -p "$top/apt/lists/partial" "$top/apt/archives/partial"

# The system's first source of Debian's packages names the mirror.
# shellcheck disable=SC2016 # apt expands this.
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$')
echo "deb $mirror testing main" >"$top/apt/sources.list"
echo '#clear APT::Update;' >"$top/apt/apt.conf"
private_apt_get() {
    apt-get -qq -c "$top/apt/apt.conf" -o "Dir::Etc::SourceList=$top/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null \
        -o "Dir::State::Lists=$top/apt/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$top/apt" \
        -o "APT::Sandbox::User=$(id -un)" -o Debug::NoLocking=true -o Acquire::Languages=none "$@" </dev/null
}
private_apt_get update
private_apt_get install -y --download-only --no-install-recommends rust-coreutils
for package in "$top"/apt/archives/*.deb; do dpkg-deb -x "$package" "$top/root"; done
rm -r "$top/apt"

loader=$(find "$top/root" -type f -name 'ld-linux*')
patchelf --set-interpreter "$loader" --force-rpath --set-rpath "${loader%/*}" "$top/root/usr/bin/coreutils"
"$top/root/usr/lib/cargo/bin/coreutils/sort" --version
ln -s root/usr/lib/cargo/bin/coreutils "$top/bin"
