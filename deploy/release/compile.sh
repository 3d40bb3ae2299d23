#!/usr/bin/env bash
# `compile.sh [<package>…]` compiles the binaries of a release into $CARGO_TARGET_DIR/dist/release. Their bytes depend
# on the sources, the compilers and the system's libraries, but on no directory and no time. The flags for that would
# rebuild all other products, so the build has its own directory.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
. scripts/rocksdb.sh
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
[ $# != 0 ] || set -- cybermesh cybermesh-agent
# The agent's package includes the gateway of a host.
[[ " $* " != *' cybermesh-agent '* ]] || set -- "$@" cybermesh-gateway
options=(--locked "${@/#/--package=}")
mkdir -p "$CARGO_TARGET_DIR/dist/lib"
build=$(cd "$CARGO_TARGET_DIR/dist" && pwd -P)

if [[ " $* " = *' cybermesh '* ]]; then
    options+=(--features cybermesh/aws)
    sh scripts/wasm.sh
    rm -rf "$build/console" # A build without the module leaves an empty directory here.
    ln -s "$CARGO_TARGET_DIR/console" "$build/console"
fi
# Without the linker script of the cache, the binary names the library, and not its path.
if [ -e "$rocksdb_dir/rocksdb.so" ]; then
    ln -sf "$rocksdb_dir/rocksdb.so" "$build/lib/librocksdb.so"
    export ROCKSDB_LIB_DIR=$build/lib
fi
# The time of the commit would rebuild the C libraries after each commit.
export SOURCE_DATE_EPOCH=1 CARGO_INCREMENTAL=0 LC_ALL=C
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS CFLAGS HOST_CFLAGS CXXFLAGS CPPFLAGS LDFLAGS MAKEFILES
# Beside the kernel, the processor's jitter seeds the random numbers of a release.
export AWS_LC_SYS_NO_JITTER_ENTROPY=0
flags=$(sh scripts/remap.sh "$build" "${options[@]}")
cargo build --release "${options[@]}" --target-dir "$build" --config "target.$(rustc --print host-tuple).rustflags = [$flags]"
