#!/usr/bin/env bash
# `make install` copies `cybermesh` to $PREFIX/bin, and RocksDB and the console's verifier to $PREFIX/lib/cybermesh. The
# default, /usr/local/bin, is on the path of `sudo`. Run the target without sudo: the script asks for it when it copies.
#
# The default PROFILE is that of `make demo`, whose build is reused. PROFILE=release compiles for about 20 minutes on
# 2 cores, and gives the faster binary that lasting clusters and busy logs need.
. "$(dirname "$0")/steps.sh"
profile=${PROFILE:-dev}
directory=${PREFIX:-/usr/local}/bin
[[ $directory = /* ]] || directory=$PWD/$directory
case ${SUDO_COMMAND:-} in
    *make*install*) echo 'result: fail install: run `make install` without sudo, or root compiles everything again'; exit 1 ;;
esac

copy() {
    local sudo=sudo
    mkdir -p "$directory" 2>/dev/null && [ -w "$directory" ] && sudo=
    if [ -n "$sudo" ] && ! command -v sudo >/dev/null; then
        echo "install: $directory needs root, and sudo is missing; try \`make install PREFIX=\$HOME/.local\`" >&2
        return 1
    fi
    local staged=$LOGS/staged library=lib/cybermesh/rocksdb.so verifier=lib/cybermesh/verifier.wasm
    stage_binary "$bin_dir/cybermesh" "$staged" || return
    [ ! -e "$staged/$library" ] || $sudo install -D -m 644 {"$staged","${directory%/bin}"}"/$library" || return
    # Only the demo's binary has its verifier in a file.
    $sudo rm -f "${directory%/bin}/$verifier" || return
    [ ! -e "$bin_dir/../$verifier" ] || $sudo install -D -m 644 {"$bin_dir/..","${directory%/bin}"}"/$verifier" || return
    $sudo mkdir -p "$directory" && $sudo install "$staged/bin/cybermesh" "$directory/" && rm -r "$staged" && "$directory/cybermesh" --version
}

if [ "$profile" = dev ]; then announce trial/bin/cybermesh 10; else announce dist/release/cybermesh 20; fi
begin install install
build_binary "$profile" || finish
step copy copy || finish
[ "$(command -v cybermesh)" = "$directory/cybermesh" ] || echo "note: put $directory at the start of your PATH"
finish "$directory/cybermesh"
