#!/usr/bin/env bash
# `make quick` runs the repository's lints and the fast tests of the crates that differ from the commit BASE. BASE is
# HEAD, or its parent if nothing is uncommitted. The crates that depend on a changed crate are left to `make test`.
. "$(dirname "$0")/steps.sh"
. scripts/suites.sh
begin quick cargo-nextest

changed_files() { git -C "$CLONE" diff --name-only "$1" -- && git -C "$CLONE" ls-files --others --exclude-standard; }
changed=$(changed_files "${BASE:-HEAD}") || give_up "git cannot compare with ${BASE:-HEAD}"
[ -n "$changed${BASE:-}" ] || changed=$(changed_files HEAD~)

crates=tests/tidy unit_tests=''
while read -r file; do
    crate=$(dirname "$file")
    until [ -e "$crate/Cargo.toml" ]; do crate=$(dirname "$crate"); done
    [ "$crate" != . ] && [ "$crate" != tests/tidy ] || continue
    crates+=" $crate"
    # These crates have most of their tests in another crate.
    case $crate in
        proto*) crates+=' tests/conformance/fixtures' ;;
    esac
    # cargo can only compile the unit tests of all crates together, so a changed file must call for them.
    if [ ! -d "$crate/tests" ] || { [[ $file = "$crate"/src/* ]] && grep -qsE 'cfg\(test\)|test\]' "$file"; }; then
        unit_tests=--lib
    fi
done <<<"$changed"

# --workspace reuses the build of `make test`. Selecting packages would recompile their dependencies with other features.
selection=(--workspace --test tidy $unit_tests) with_programs='' filter='none()'
for crate in $(tr ' ' '\n' <<<"$crates" | sort -u); do
    [ ! -d "$crate/tests" ] || selection+=(--test "${crate##*/}")
    filter+=" | package($(sed -n 's/^name = "\(.*\)"$/\1/p' "$crate/Cargo.toml" | head -n 1))"
done

# A changed verifier takes too long to build for every edit, and no quick test runs it.
[ -e "$CARGO_TARGET_DIR/console/verifier.wasm" ] || step verifier sh scripts/wasm.sh || finish
choose --profile quick -E "$filter"
provide_needs
step tests run_nextest quick
finish_tests
