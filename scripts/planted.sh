#!/usr/bin/env bash
# Applies all faults of tests/sim/faults.toml to a copy of the sources, and builds the simulator, the model checker and
# `cybermesh` into $CARGO_TARGET_DIR/planted/debug. PLANTED_FAULT=NAME switches one fault on in those binaries.
#
# scripts/suites.sh calls this script in the directory of the sources, after it has compiled the tests.
set -euo pipefail

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
rsync --recursive --links --executability --exclude .git --exclude-from .gitignore ./ "$copy/"
[ ! -e .cargo/rocksdb.toml ] || cp .cargo/rocksdb.toml "$copy/.cargo/"
"$CARGO_TARGET_DIR/debug/cybermesh-sim" plant "$copy"

# The copy reuses the compiled dependencies. Its own version keeps cargo from mistaking its crates for the real ones,
# and shows in `cybermesh --version`.
cd "$copy"
sed -i '0,/^version = "\(.*\)"$/s//version = "\1-planted"/' Cargo.toml
grep -q '^version = ".*-planted"$' Cargo.toml
CARGO_BUILD_BUILD_DIR=$CARGO_TARGET_DIR cargo build --offline --profile test --target-dir "$CARGO_TARGET_DIR/planted" \
    -p cybermesh -p cybermesh-features -p cybermesh-sim -p cybermesh-checker
