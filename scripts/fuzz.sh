#!/usr/bin/env bash
# `make fuzz` runs the executor's fuzz target under libFuzzer, for MINUTES (default 30).
#
# The inputs that reach new code stay in the cache, so a later run goes on where this one ends. An input that fails is
# printed, and saved beside the log.
. "$(dirname "$0")/steps.sh"
begin fuzz
corpus=$CYBERMESH_CACHE/fuzz-corpus
mkdir -p "$corpus"

# The instrumented build has a target directory of its own. With `--target`, the flags spare the build scripts.
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz
export RUSTFLAGS="--cfg fuzzing --cfg fuzzing_libfuzzer -Copt-level=2 -Cpasses=sancov-module"
for option in level=3 inline-8bit-counters pc-table trace-compares; do
    RUSTFLAGS+=" -Cllvm-args=-sanitizer-coverage-$option"
done
target_test() {
    CARGO_INCREMENTAL=0 cargo test -p cybermesh-effects --lib --target "$(rustc --print host-tuple)" $LOCKED \
        --config profile.test.package.bolero-libfuzzer.opt-level=2 "$@" 2>&1
}

# Each input reaches thousands of edges. The entropic schedule would spend most of the time on counting them, and the
# inputs would stay too short for a single change.
tuning='-entropic=0 -len_control=0 -max_len=512'
export BOLERO_LIBFUZZER_ARGS="$corpus -artifact_prefix=$LOGS/ -max_total_time=$((60 * ${MINUTES:-30})) $tuning -timeout=60 -print_final_stats=1"
step build target_test --no-run || finish
step libfuzzer target_test -- --exact --nocapture fuzz::no_block_makes_the_executor_panic
finish
