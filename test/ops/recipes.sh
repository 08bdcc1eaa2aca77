#!/bin/sh
# make test-recipes: Follow the recipes for builds from CI, for settings and for backups.
# shellcheck disable=SC2016 # Quoted commands are expanded where they run.
NEEDS=zsh
. test/support/commands.sh

publish=$(recipe 'put dist "') fetch=$(recipe 'mv -T') point=$(recipe verified) prune=$(recipe 'days ago')
poll=$(recipe etag-compare)

# call BLOCK [VARIABLE=VALUE...]: Run a block before ||, where a shell would ignore `set -e`.
call() {
    block=$1
    shift
    env "$@" "${shell-sh}" -c "$block || exit"
}

# publishes BUILD
publishes() {
    printf '#!/bin/sh\necho this is %s\n' "$1" >dist/lib/main && chmod +x dist/lib/main
    run call "$publish" build="$1"
}

# age BUILD DAYS
age() {
    curl -s "$builds/$1/" | sed "1s/[0-9.]*$/$(date -d "$2 days ago" +%s)/" >/run/list
    run curl -f --data-binary @/run/list "$builds/$1/"
}

has_builds() { run prints "$1" sh -c 'estoraje-files ls $builds | sed "s,.*/,," | xargs'; }

export builds=$node/builds/app pointers=latest
mkdir -p dist/bin dist/lib && ln -s ../lib/main dist/bin/start
create_samples

begin "In each shell, a build is published and fetched, and fetching works again"
for shell in zsh bash sh; do
    publishes $shell
    for _ in 1 2; do succeeds call "$fetch"; done
    run prints "this is $shell" app/bin/start
    succeeds call "$point" pointer=latest build=$shell
    succeeds call "$prune" keep=0 days=0
    has_builds $shell
done
run prints '' find . -name '.fetch-*'
is_refused 2 'is empty' call "$publish"

begin "A build that has failed does not become the latest"
for build in 8 9 10 1+1; do publishes $build; done
before 'PUT builds/app/11/$' 'exit 1'
fails 1 exited call "$publish" build=11
run prints 1+1 curl -s $builds/latest
expire_locks

step "A pointer is promoted and rolled back, but only to a complete build"
for build in 9 8; do
    succeeds call "$point" pointer=stable build=$build
    succeeds call "$fetch" pointer=stable
    run prints "this is $build" app/bin/start
done
is_refused 1 unfinished call "$point" pointer=stable build=11
is_refused 1 'nothing is stored' call "$point" pointer=stable build=12
for build in latest 9/lib; do is_refused 1 'not the name of a build' call "$point" pointer=stable build=$build; done
is_refused 1 'not a pointer' call "$point" pointer=10 build=9

step "A fetch that fails leaves the link as it is"
before 'GET builds/app/1%2B1/lib' 'exit 1'
fails 1 exited call "$fetch"
run prints 'this is 8' app/bin/start

step "The cleanup refuses a pointer that it has not been given, and spares the builds of the others"
age 1+1 30 && age 8 20 && age 9 15 && age 10 13
is_refused 1 'stable is not a listed pointer' call "$prune" keep=0
succeeds call "$prune" pointers='latest stable'
has_builds '1%2B1 8 9 10 11'
succeeds call "$prune" pointers='latest stable' keep=0
has_builds '1%2B1 8 10 11'

step "It keeps the newest builds, among which an unfinished one does not count"
succeeds remove builds/app/stable
succeeds call "$prune" keep=1 days=0
has_builds '1%2B1 10 11'

step "It removes large tarballs, and fails at builds that it cannot handle"
succeeds put large builds/app/12.tar
succeeds put small builds/app/13.tar
is_refused 1 '13.tar is not' call "$prune" keep=0 days=0
succeeds remove builds/app/13.tar
succeeds put one builds/app/14/14
is_refused 1 '14 is not' call "$prune" keep=0 days=0
succeeds remove builds/app/14/14
for mistake in days=-1 days=2w keep=1O; do is_refused 1 'whole numbers' call "$prune" keep=0 days=0 $mistake; done
succeeds call "$prune" keep=0 days=0
has_builds 1%2B1

step "It removes nothing if a pointer names no build, and stops at the first rm that fails"
for build in 15 16 17; do publishes $build; done
store builds/app/stable=99
is_refused 1 'stable names no complete build' call "$prune" pointers='latest stable' keep=0 days=0
delete_keys builds/app/stable
before 'PUT builds/app/16//lock' 'exit 1'
fails 1 exited call "$prune" keep=0 days=0
has_builds '1%2B1 15 16 17'

begin "The recipe for settings fetches only what has changed, and keeps its copy after a failure"
polls() { run prints "$1" call "$poll" && run prints "$2" cat settings && run prints 'settings settings.etag' echo settings*; }
store settings=1 && polls changed 1 && polls '' 1
store settings= && polls changed ''
store settings=2 && polls changed 2
rm settings && polls changed 2
delete_keys settings && polls '' 2
head -c 1M large >expected && run curl -f -T expected $node/settings
for fault in 'ulimit -f 100' "trap '' XFSZ; ulimit -f 100" 'sync() { false; }' 'sync() { exit 137; }'; do
    call "$fault; $poll" >/run/output 2>&1 && fail "the recipe has succeeded after $fault"
    run prints 2 cat settings
done
run prints changed call "$poll"
run cmp expected settings

step "Each backup is a new file"
run sh -ec "$(recipe 'estoraje-backup .'); $(recipe 'estoraje-backup .')"
run prints 2 sh -c 'grep -al "^end of the export" estoraje-* | wc -l'

step "All steps have passed"
