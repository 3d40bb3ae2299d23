#!/usr/bin/env bash
# `make bless` regenerates the vectors, the golden roots, the alerts and the generated pages.
# It also stores a chain of this version, unless the fixtures have one.
. "$(dirname "$0")/steps.sh"
. scripts/suites.sh
begin bless cargo-nextest
tools=$CARGO_TARGET_DIR/debug
touch "$LOGS/began"

write_commands() {
    local page
    page=$("$tools/cybermesh" --reference) && printf '%s\n' "$page" >docs/reference/commands.md
}

copy_back() {
    find . -type f -newer "$LOGS/began" -not -path './target/*' | rsync --checksum --out-format='changed: %n' --files-from - . "$CLONE/"
}

step verifier sh scripts/wasm.sh || finish
ONLY='generated_page_ ::rules_of_prometheus_' choose
step vectors "$tools/bless"
step golden "$tools/golden" executor/tests/golden.txt
step commands write_commands
step costs "$tools/cybermesh-sim" costs --write
BLESS=1 step 'pages and alerts' run_nextest test
step 'stored chain' bash tests/conformance/fixtures/store-chain.sh "$tools"
[ -z "$CYBERMESH_BUILD" ] || step 'files of the clone' copy_back
finish
