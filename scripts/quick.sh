#!/usr/bin/env bash
# `make quick` runs the repository's lints and the fast tests of the crates that differ from the commit BASE. BASE is
# HEAD, or its parent if nothing is uncommitted. The crates that depend on a changed crate are left to `make test`.
. "$(dirname "$0")/steps.sh"
. scripts/suites.sh
begin quick cargo-nextest

changed_files() { git -C "$CLONE" diff --name-only "$1" -- && git -C "$CLONE" ls-files --others --exclude-standard; }
changed=$(changed_files "${BASE:-HEAD}") || give_up "git cannot compare with ${BASE:-HEAD}"
[ -n "$changed${BASE:-}" ] || changed=$(changed_files HEAD~)

changed_crates=tests/tidy unit_tests=''
while read -r file; do
    crate=$(dirname "$file")
    until [ -e "$crate/Cargo.toml" ]; do crate=$(dirname "$crate"); done
    # The scenarios and the model check belong to the gate.
    case $crate in . | tests/tidy | tests/e2e | tests/sim/model) continue ;; esac
    changed_crates+=" $crate"
    # The vectors test the formats of these crates.
    [[ $crate != proto* ]] || changed_crates+=' tests/conformance/fixtures'
    # The tests of such a crate's private modules are part of its test program.
    ! grep -qzP '\[lib\]\ntest = false' "$crate/Cargo.toml" || continue
    # cargo can only compile the unit tests of all crates together, so a changed file must call for them.
    if [ ! -d "$crate/tests" ] || { [[ $file = "$crate"/src/* ]] && grep -qsE 'cfg\(test\)|test\]' "$file"; }; then
        unit_tests=--lib
    fi
done <<<"$changed"

# This choice of crates reuses the build of `make test`. Selecting packages would recompile their dependencies with other features.
crates=("${EVERYDAY[@]}") targets=(--test tidy $unit_tests) binaries='' filter='none()'
for crate in $(tr ' ' '\n' <<<"$changed_crates" | sort -u); do
    for name in $(sed -n '/^\[\[test\]\]/,/^$/s/^name = "\(.*\)"$/\1/p' "$crate/Cargo.toml"); do targets+=(--test "$name"); done
    filter+=" | package($(sed -n 's/^name = "\(.*\)"$/\1/p' "$crate/Cargo.toml" | head -n 1))"
done

# A changed verifier takes too long to build for every edit, and no quick test runs it.
[ -e "$CARGO_TARGET_DIR/console/verifier.wasm" ] || step verifier sh scripts/wasm.sh || finish
choose --profile quick -E "$filter"
step tests run_nextest quick
finish_tests
