#!/usr/bin/env bash
# `make coverage` prints the line coverage of each crate's `src`. It runs the Rust tests, also those
# with Apache Kafka, and the gate's suites `forward::`, which have Redis, PostgreSQL and Kafka.
# PACKAGE runs only the tests of one package.
#
# A process that a test kills reports no lines, so the scenarios are left out. So are the tests that
# need a browser, namespaces or the Python SDK.
#
# The instrumented build has a target directory of its own. LLVM_COV and LLVM_PROFDATA name LLVM's tools, if they do not
# come from rustup.
. "$(dirname "$0")/steps.sh"
. scripts/suites.sh
PROVIDED_NEEDS='python age softhsm broker kafka forward'
# shellcheck disable=SC2086 # a list of words
begin coverage cargo-nextest cargo-llvm-cov $PROVIDED_NEEDS
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/coverage CARGO_LLVM_COV_TARGET_DIR=$CARGO_TARGET_DIR/coverage
report=$LOGS/lcov.info

# In the report, SF names a file, LF counts its lines of code, and LH counts the lines that ran.
table() {
    printf '%-20s %7s %7s %8s\n' crate lines run share
    awk -F: -v clone="$(pwd -P)/" '
        function row(name, all, run) { return sprintf("%-20s %7d %7d %6.1f %%", name, all, run, 100 * run / all) }
        $1 == "SF" { crate = index($2, clone) == 1 ? substr($2, length(clone) + 1) : ""; if (!sub("/src/.*", "", crate)) crate = "" }
        $1 == "LF" && crate != "" && $2 > 0 { lines[crate] += $2; all += $2 }
        $1 == "LH" && crate != "" { hits[crate] += $2; run += $2 }
        END {
            if (all == 0) { print "the report has no lines of this clone"; exit 1 }
            for (crate in lines) print row(crate, lines[crate], hits[crate]) | "sort"
            close("sort")
            print row("all", all, run)
        }' "$report"
}

run_tests() (
    share_broker
    # By default the report would omit every crate below tests/. A process that is killed while it
    # writes its counts leaves a broken file, which must not fail the report.
    cargo llvm-cov nextest "${EVERYTHING[@]}" $LOCKED --ignore-default-filter -E "$filter" \
        --no-default-ignore-filename-regex --ignore-filename-regex tests/e2e/ --failure-mode all \
        --lcov --output-path "$report"
)

[ -n "${LLVM_COV:-}" ] || step tools rustup component add llvm-tools || finish
step verifier sh scripts/wasm.sh || finish
filter="package(${PACKAGE:-*}) & (not package(cybermesh-e2e) | test(/^forward::[a-z]+\$/))"
while read -r name need; do
    is_provided "$need" || filter+=" - test(/(^|::)$name\$/)"
done < <(needs_in_sources .)
step tests run_tests || finish
step crates table || finish
finish "$(awk 'END { print $4 " % of " $2 " lines" }' "$LOGS/crates.log") (report: $report)"
