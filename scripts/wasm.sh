#!/bin/sh
# Builds the console's verifier into $CARGO_TARGET_DIR/console/verifier.wasm, which node/console/server/build.rs embeds.
# The module's bytes do not depend on the directories of the clone, of cargo or of the build products, on a mirror, or on rust-src.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh

CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
target=wasm32-unknown-unknown
mkdir -p "$CARGO_TARGET_DIR/wasm" "$CARGO_TARGET_DIR/console"
build=$(cd "$CARGO_TARGET_DIR/wasm" && pwd -P)
module=$CARGO_TARGET_DIR/console/verifier.wasm

if [ ! -d "$(rustc --print target-libdir --target $target)" ]; then
    echo "warning: Rust lacks the target $target, so the console will verify no proofs; add it with rustup, or from your distribution"
    rm -f "$module"
    exit 0
fi
[ -e "$module" ] || echo "building the verifier of the console"

# These variables would replace the flags.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS
flags=$(sh scripts/remap.sh "$build" $LOCKED --package cybermesh-wasm --target $target)
# cargo optimises across crates only if it builds no rlib. The linker pads addresses unless it compresses them.
# Vector instructions make copies shorter, and treating `#[inline]` like any other function across crates saves 40 KB.
cargo rustc --quiet $LOCKED --package cybermesh-wasm --crate-type cdylib --profile wasm --target $target \
    --target-dir "$build" --config "target.$target.rustflags = [$flags '-Ctarget-feature=+simd128']" \
    -- -Clink-arg=--compress-relocations -Cllvm-args=--inlinehint-threshold=5

# An unchanged module keeps its file time, so that the binary is not linked again.
built=$build/$target/wasm/cybermesh_wasm.wasm
if ! cmp -s "$built" "$module"; then
    cp "$built" "$module.new"
    mv "$module.new" "$module"
fi
