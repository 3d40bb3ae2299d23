#!/usr/bin/env bash
# `make bless` regenerates the vectors, the pages of codes and commands, the table of roles, the alerts, and the golden roots.
. "$(dirname "$0")/steps.sh"
begin bless
commands() {
    local page
    page=$(cargo run -q -p cybermesh $LOCKED -- man) && printf '%s\n' "$page" >docs/reference/commands.md
}
step vectors cargo run -q -p cybermesh-fixtures --bin bless $LOCKED
step golden cargo run -q -p cybermesh-effects --bin golden $LOCKED -- tests/effects/tests/golden.txt
step commands commands
export BLESS=1
step 'roles and alerts' nextest run --workspace -E 'test(/^access::table::page|::rules_of_prometheus_/)'
finish
