#!/usr/bin/env bash
# `make test` runs the Rust tests, the simulator, and the Python and Go tests, and compares the implementations.
. "$(dirname "$0")/steps.sh"
. "$(dirname "$0")/effects.sh"
announce debug/cybermesh-sim 30
begin test

# The tests with real nodes wait half of their time, so each core runs two tests.
step rust nextest run --workspace --test-threads "$((2 * $(getconf _NPROCESSORS_ONLN)))"
step doc-tests cargo test -q --workspace --no-fail-fast --doc $LOCKED

# The later steps run the binaries of this build. `--workspace --tests` keeps the same features, so cargo compiles no
# dependency again.
step binaries cargo build -q --workspace --bins --tests $LOCKED
export BINARIES=$CARGO_TARGET_DIR/debug
# This step runs only a few seeds. `make sim` runs more.
step plans "$BINARIES/cybermesh-sim" sweep --seeds 5

step python "$PY" tests/conformance/run_vectors.py proto/vectors
step kit-qsl "$PY" tests/conformance/qsl_test.py
step mutants "$PY" tests/conformance/run_mutants.py
step kit-kafka "$PY" tests/kit/kafka_test.py
step kit-cluster "$PY" tests/kit/cluster_test.py "$BINARIES"
step kit-encryption "$PY" tests/kit/encryption_test.py "$BINARIES"
step kit-readme "$PY" tests/kit/readme_test.py "$BINARIES"
if go version >/dev/null 2>&1; then
    # Go's cache of results does not notice a change of the vectors, which are outside the module.
    step kit-go go test -C deploy/kits/go -count=1 -vet=all ./...
else
    not_run kit-go 'needs Go'
fi
step effects compare_effects
# `make conditions` compares 100,000.
step conditions "$PY" tests/oracle/conditions_test.py "$BINARIES" 2000
step expressions "$PY" tests/oracle/expressions_test.py "$BINARIES"
step interop bash scripts/interop.sh "$PY"

printf '\n== closing lines\n'
sed -n '/^ *Summary \[/,$p' "$log_dir/rust.log"
tail -n 1 "$log_dir/plans.log"
tail -n 1 "$log_dir/python.log"
tail -n 1 "$log_dir/kit-qsl.log"
tail -n 1 "$log_dir/mutants.log"
tail -n 1 "$log_dir/kit-kafka.log"
tail -n 1 "$log_dir/kit-cluster.log"
tail -n 1 "$log_dir/kit-encryption.log"
tail -n 1 "$log_dir/kit-readme.log"
tail -n 1 "$log_dir/effects.log"
tail -n 1 "$log_dir/conditions.log"
tail -n 1 "$log_dir/expressions.log"
tail -n 1 "$log_dir/interop.log"
finish "Rust: $(tally "$log_dir/rust.log"); Python: $(tail -n 1 "$log_dir/python.log"); between them: $(tail -n 1 "$log_dir/interop.log")"
