#!/usr/bin/env bash
# `make check` runs the static checks. A failed step does not stop the later steps.
. "$(dirname "$0")/steps.sh"
begin check

deny() { cargo deny $LOCKED "$@"; }

# Prints one line for each known duplicate, or the full output after a failure.
supply() {
    deny check --hide-inclusion-graph bans licenses sources >"$log_dir/supply.log" 2>&1 || {
        cat "$log_dir/supply.log"
        return 1
    }
    grep -E '^(warning\[|bans )' "$log_dir/supply.log"
}

docs() { RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps $LOCKED; }

step format cargo fmt --all --check
step clippy cargo clippy --workspace --all-targets $LOCKED -- -D warnings
step docs docs
step tidy cargo test -p cybermesh-tidy $LOCKED -- --nocapture
if promtool=$(command -v promtool) || promtool=$(bash scripts/unpack.sh prometheus)/usr/bin/promtool; then
    step 'alert rules' "$promtool" test rules deploy/prometheus/*.test.yml
else
    not_run 'alert rules' 'promtool is not installed, and apt could not fetch it'
fi
if step cargo-deny sh scripts/tool.sh deny; then
    step 'bans, licences, sources' supply
    if GIT_TERMINAL_PROMPT=0 timeout 120 cargo deny fetch db >"$log_dir/fetch.log" 2>&1; then
        step advisories deny --offline check advisories
    else
        not_run advisories 'database not reachable'
    fi
fi
finish
