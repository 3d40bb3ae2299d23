#!/bin/sh
# `tool.sh <name>` installs a cargo subcommand into the cache, unless the PATH has one from another source.
set -eu
. "$(dirname "$0")/env.sh"
name=$1 tools=$CYBERMESH_CACHE/tools options=

case $name in
    deny) version=0.20.2 ;;
    llvm-cov) version=0.8.5 ;;
    # The updater would add an HTTP client and a TLS library to the build.
    nextest) version=0.9.132 options='--no-default-features --features default-no-update' ;;
    *) echo "usage: tool.sh deny | llvm-cov | nextest" >&2; exit 2 ;;
esac

case $(command -v "cargo-$name" || true) in
    '') ;;
    "$tools"/*) ! cargo "$name" --version | grep -qwF "$version" || exit 0 ;;
    *) exit 0 ;;
esac

echo "installing cargo-$name $version into $tools: some minutes, once"
# A separate target directory keeps the tool's build products apart from ours. A debug build compiles three times
# faster, and is fast enough.
# shellcheck disable=SC2086 # a list of words
CARGO_TARGET_DIR=$tools/build CARGO_PROFILE_DEV_DEBUG=false \
    cargo install "cargo-$name" --debug --locked --version "$version" --root "$tools" $options
rm -rf "$tools/build"
