#!/usr/bin/env bash
# `make check` runs the static checks. A failed step does not stop the later steps.
. "$(dirname "$0")/steps.sh"
begin check

deny_version=0.20.2
tools=$CYBERMESH_CACHE/tools
deny() { "$tools/bin/cargo-deny" $LOCKED "$@"; }

# Prints one line for each known duplicate, or the full output after a failure.
supply() {
    deny check --hide-inclusion-graph bans licenses sources >"$log_dir/supply.log" 2>&1 || {
        cat "$log_dir/supply.log"
        return 1
    }
    grep -E '^(warning\[|bans )' "$log_dir/supply.log"
}

docs() { RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps $LOCKED; }

get_deny() {
    [ "$("$tools/bin/cargo-deny" --version 2>/dev/null)" = "cargo-deny $deny_version" ] && return 0
    echo "installing cargo-deny $deny_version into $tools: some minutes, once"
    # A separate target directory keeps the tool's build products apart from ours. A debug build compiles three times
    # faster and checks our crates in a second.
    CARGO_TARGET_DIR=$tools/build \
        cargo install cargo-deny --debug --locked --version "$deny_version" --root "$tools" && rm -rf "$tools/build"
}

step format cargo fmt --all --check
step clippy cargo clippy --workspace --all-targets $LOCKED -- -D warnings
step docs docs
step tidy cargo test -p cybermesh-tidy $LOCKED -- --nocapture
if promtool=$(command -v promtool) || promtool=$(bash scripts/prometheus.sh)/usr/bin/promtool; then
    step 'alert rules' "$promtool" test rules deploy/prometheus/rules.test.yml
else
    not_run 'alert rules' 'promtool is not installed, and apt could not fetch it'
fi
if step cargo-deny get_deny; then
    step 'bans, licences, sources' supply
    if GIT_TERMINAL_PROMPT=0 timeout 120 "$tools/bin/cargo-deny" fetch db >"$log_dir/fetch.log" 2>&1; then
        step advisories deny --offline check advisories
    else
        not_run advisories 'database not reachable'
    fi
fi
finish
