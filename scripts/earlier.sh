#!/usr/bin/env bash
# Provides the release binary of an earlier commit for the scenario `real-upgrade`. The last line of
# the output is the binary's directory.
#
# EARLIER_BINARIES names a directory with a prebuilt binary. Otherwise the script builds the commit
# EARLIER, or else the newest release before HEAD, and keeps the binary in the cache.
# scripts/suites.sh calls this script in the directory of the sources, with CLONE.
set -euo pipefail
. scripts/env.sh

# This commit stands in for a release until a tag exists.
BEFORE_ANY_RELEASE=750844334801a22a0643f81f7194b44dd4ee4cc6

fail() { echo "earlier.sh: $*" >&2; exit 1; }
in_clone() { git -C "$CLONE" "$@"; }

# The commit's own scripts compile it, and it shares no product with the present build.
build() { # build <commit> <prefix>
    local stage=$PWD/deploy/release/stage.sh
    mkdir -p "${2%/*}"
    work=$(mktemp -d "${2%/*}/new.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    in_clone archive --prefix sources/ "$1" | tar -x -C "$work"

    cd "$work/sources"
    export CARGO_TARGET_DIR=$work/target
    sh scripts/setup.sh install
    bash deploy/release/compile.sh cybermesh

    # In this directory, stage.sh takes the RocksDB of the earlier commit.
    # shellcheck source=deploy/release/stage.sh
    . "$stage"
    stage_binary "$CARGO_TARGET_DIR/dist/release/cybermesh" "$work/staged"
    mv --no-target-directory "$work/staged" "$2"
}

if [ -n "${EARLIER_BINARIES:-}" ]; then
    directory=$(cd "$CLONE" && realpath -m "$EARLIER_BINARIES")
    [ -x "$directory/cybermesh" ] || fail "$directory has no cybermesh; correct EARLIER_BINARIES"
    echo "$directory"
    exit
fi

if [ -z "${EARLIER:-}" ]; then
    # A shallow clone may lack the newest tag.
    [ "$(in_clone rev-parse --is-shallow-repository)" = false ] ||
        fail 'the history is incomplete; run: git fetch --unshallow --tags'
    EARLIER=$(in_clone describe --tags --abbrev=0 --match 'v[0-9]*' HEAD^ 2>/dev/null) ||
        EARLIER=$BEFORE_ANY_RELEASE
fi
commit=$(in_clone rev-parse --quiet --verify "$EARLIER^{commit}") ||
    fail "the clone lacks $EARLIER; name another commit in EARLIER"
prefix=$CYBERMESH_CACHE/earlier/$commit

echo "the earlier build is $EARLIER"
[ -e "$prefix" ] || build "$commit" "$prefix"
echo "$prefix/bin"
