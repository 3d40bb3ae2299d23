#!/usr/bin/env bash
# `make test` runs the tests of a profile in .config/nextest.toml. PROFILE=gate also runs the checks.
#
# The profile `test` compiles only the everyday tests, which need nothing beyond Rust.
#
# ONLY has regular expressions, which choose among the tests of all profiles. LIST=1 only prints the chosen tests.
# FULL=1 runs them at full size, and SEED replaces their fixed seed.
. "$(dirname "$0")/steps.sh"
. scripts/check.sh
. scripts/suites.sh
profile=${PROFILE:-test}
[[ $profile =~ ^(quick|test|gate|nightly)$ ]] || target=test give_up "PROFILE is $profile, but must be quick, test, gate or nightly"
[ "$profile" != gate ] || unset ONLY LIST FULL BINARY_UNDER_TEST BLESS
announce debug/cybermesh-sim 13
begin "$profile" cargo-nextest

step verifier sh scripts/wasm.sh || finish
[ "$profile" != gate ] || check_all
if [[ $profile =~ ^(quick|test)$ && -z ${ONLY:-} ]]; then
    crates=("${EVERYDAY[@]}") binaries=''
    epilogue='`make gate` adds the lints, the other tests with node processes, flipped bits, the model check,
Python, Apache Kafka, a browser, nftables, a split network and the guides. Run it before you land a change.'
fi
choose --profile "$profile" ${ONLY:+--ignore-default-filter}
[ "${LIST:-}" != 1 ] || { echo "$chosen"; exit; }
provide_needs
has . || give_up 'this machine can run none of the chosen tests'

# nextest cannot run the examples in the documentation.
[ -n "${ONLY:-}" ] || step 'doc tests' cargo test --quiet "${crates[@]}" --no-fail-fast --doc $LOCKED
# Any test may be chosen, so it gets the nightly's time limit, and prints its figures.
[ -z "${ONLY:-}${FULL:-}" ] || profile=nightly
step tests run_nextest "$profile"
finish_tests
