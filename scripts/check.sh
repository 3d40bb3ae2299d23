#!/usr/bin/env bash
# `make check` runs the static checks, and the gate calls check_all. A failed step does not stop the later steps.
# The advisories need a network, so only ADVISORIES=required makes their absence a failure.

# Prints the verdict, or the full output after a failure.
check_supply() {
    local report
    report=$(cargo deny $LOCKED check --hide-inclusion-graph bans licenses sources 2>&1) || { echo "$report"; return 1; }
    tail -n 1 <<<"$report"
}

check_all() {
    local promtool unmet
    unmet=$(sh scripts/setup.sh lints python npm cargo-deny 8>&-) && [ -z "$unmet" ] || give_up "${unmet:-the setup did not finish}"
    step format sh scripts/format.sh --check
    step clippy cargo clippy --workspace --all-targets $LOCKED -- -D warnings
    step docs env RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps $LOCKED
    if promtool=$(command -v promtool) || promtool=$(bash scripts/unpack.sh prometheus)/usr/bin/promtool; then
        step 'alert rules' "$promtool" test rules deploy/prometheus/*.test.yml
    else
        not_run 'alert rules' 'put promtool on the PATH'
    fi
    step 'bans, licences, sources' check_supply
    if GIT_TERMINAL_PROMPT=0 timeout 120 cargo deny fetch db >"$LOGS/fetch.log" 2>&1; then
        step advisories cargo deny $LOCKED --offline check advisories
    else
        CI=${ADVISORIES:-} not_run advisories "RustSec's database needs a network"
    fi
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
    . "$(dirname "$0")/steps.sh"
    begin check
    step verifier sh scripts/wasm.sh
    check_all
    finish
fi
