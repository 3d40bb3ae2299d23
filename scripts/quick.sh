#!/usr/bin/env bash
# `make quick` runs the repository's lints and the fast tests of the crates that differ from the commit BASE. BASE is
# HEAD, or its parent if nothing is uncommitted. The crates that depend on a changed crate are left to `make test`.
. "$(dirname "$0")/steps.sh"
begin quick

changed_files() { git diff --name-only "$1" -- && git ls-files --others --exclude-standard; }
changed=$(changed_files "${BASE:-HEAD}") || { echo "result: fail quick: git cannot compare with ${BASE:-HEAD}"; exit 1; }
[ -n "$changed${BASE:-}" ] || changed=$(changed_files HEAD~)

crates='' unit_tests=''
while read -r file; do
    crate=$(dirname "$file")
    until [ -e "$crate/Cargo.toml" ]; do crate=$(dirname "$crate"); done
    [ "$crate" != . ] || continue
    crates+=" $crate"
    # These crates have most of their tests in another crate.
    case $crate in
        executor) crates+=' tests/effects' ;;
        proto*) crates+=' tests/fixtures' ;;
    esac
    # cargo can only compile the unit tests of all crates together, so a changed file must call for them.
    if [ ! -d "$crate/tests" ] || { [[ $file = "$crate"/src/* ]] && grep -qsE 'cfg\(test\)|test\]' "$file"; }; then
        unit_tests=--lib
    fi
done <<<"$changed"

selection=($unit_tests) filter='none()'
for crate in $(tr ' ' '\n' <<<"$crates" | sort -u); do
    [ ! -d "$crate/tests" ] || selection+=(--test "${crate##*/}")
    filter+=" | package($(sed -n 's/^name = "\(.*\)"$/\1/p' "$crate/Cargo.toml" | head -n 1))"
done

step tidy cargo test -q -p cybermesh-tidy $LOCKED
[ -n "$crates" ] || finish 'the lints ran; no crate has changed'
# --workspace reuses the build of `make test`. Selecting packages would recompile their dependencies with other features.
step rust nextest run --workspace "${selection[@]}" --profile quick --no-tests warn -E "$filter"
finish "$(tally "$log_dir/rust.log")"
