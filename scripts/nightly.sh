#!/usr/bin/env bash
# `nightly.sh nightly|release-check` runs tests at full size with the seed of the day, or with SEED. The check of a release
# runs the tests that the profile `nightly` leaves out, and then the benchmarks. ONLY chooses among the tests.
#
# Each pass is recorded at once, by commit and seed. A run that was interrupted or has failed resumes with its own seed,
# also on a later day, and repeats no test that has passed.
. "$(dirname "$0")/steps.sh"
. scripts/suites.sh
begin "$1" cargo-nextest install
# A prebuilt binary would say nothing about this commit.
unset BINARIES DIST BINARY_UNDER_TEST BLESS
export FULL=1

commit=$(git -C "$CLONE" rev-parse --short=12 HEAD) || give_up 'git cannot name the commit'
if [ -n "$(git -C "$CLONE" status --porcelain)" ]; then
    edits=$(cd "$CLONE" && git diff --binary HEAD && git ls-files -z --others --exclude-standard | xargs -0r sha256sum)
    commit+=-edited-$(sha256sum <<<"$edits" | cut -c 1-8)
fi
records=$CYBERMESH_CACHE/passed/$commit
unfinished=$records/unfinished-$target-$(cksum <<<"${ONLY:-}" | cut -d ' ' -f 1)
export SEED=${SEED:-$(cat "$unfinished" 2>/dev/null || date -u +%Y%m%d)}
record=$records/$SEED
mkdir -p "$records" && touch "$record" && echo "$SEED" >"$unfinished" || exit 1
echo "commit $commit, SEED=$SEED; $record lists the tests that have passed"

run_and_record() {
    { run_nextest nightly 2>&1 | (trap '' INT; tee /dev/fd/3 | results | sed -unE 's/^(PASS|LEAK) [^ ]+ //p' >>"$record"); } 3>&1
}

step verifier sh scripts/wasm.sh || finish
if [ "$target" = nightly ]; then choose --profile nightly; else choose --profile nightly --ignore-default-filter -E 'not default()'; fi
earlier=$(grep -xFf "$record" <<<"$chosen" | wc -l)
chosen=$(grep -vxFf "$record" <<<"$chosen")
echo "$earlier tests have passed earlier, and $(grep -c . <<<"$chosen") remain"

provide_needs
[ -z "$skipped" ] || has . || give_up 'this machine can run none of the remaining tests'
! has . || step tests run_and_record
if [ "$target" = release-check ] && [ -z "${ONLY:-}" ] && ! grep -qx benchmarks "$record"; then
    step benchmarks bash scripts/bench.sh && echo benchmarks >>"$record"
fi
if [ "$target" = release-check ] && [ -z "${ONLY:-}" ] && ! grep -qx fuzzer "$record"; then
    step fuzzer bash scripts/fuzz.sh && echo fuzzer >>"$record"
fi
[ "$failed" != 0 ] || rm "$unfinished"

words="$earlier passed earlier; commit $commit, SEED=$SEED"
has . || finish "$words"
finish_tests "; $words"
