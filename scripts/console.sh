#!/usr/bin/env bash
# `make console` tests the console in Chromium against real validators. SCENARIOS selects among the runs below, and ONLY
# selects the browser tests that have a text in their name. MINUTES (10) is the duration of the load on the live page.
# SHORT=1 is the form of the gate: half a minute of load, fewer flipped bits, and no `two-folders`. BINARIES names a folder
# with a prebuilt `cybermesh`, and CHROMIUM names the browser.
. "$(dirname "$0")/steps.sh"
begin console browser
all='types module offline pages proofs input live failures remote agents'
# The order matters, because the scenarios share a cluster. A scenario that is not listed runs last.
for file in tests/console/scenarios/*.js; do
    [[ " $all " = *" $(basename "$file" .js) "* ]] || all+=" $(basename "$file" .js)"
done
[ -n "${SHORT:-}" ] || all+=' two-folders'

# Builds the module in two copies of the clone, each with an empty target directory, and compares the results.
two_folders() (
    set -e
    copies=$(mktemp -d)
    trap 'rm -rf "$copies"' EXIT
    for copy in "$copies/first" "$copies/second/deeper"; do
        mkdir -p "$copy"
        tar -c --exclude ./.git --exclude ./target . | tar -x -C "$copy"
        (cd "$copy" && CYBERMESH_TARGET=$copy/target sh scripts/wasm.sh)
        sha256sum "$copy/target/console/verifier.wasm"
    done
    cmp "$copies"/{first,second/deeper}/target/console/verifier.wasm
)

in_browser=()
for one in ${SCENARIOS:-$all}; do
    case $one in
        types) step types "$CYBERMESH_CACHE/console/node_modules/.bin/tsc" -p tests/console/tsconfig.json ;;
        two-folders) step two-folders two_folders ;;
        *) in_browser+=("$one") ;;
    esac
done
[ "${#in_browser[@]}" != 0 ] || finish

[ -n "${BINARIES:-}" ] || step program cargo build -q -p cybermesh $LOCKED || finish
# One process runs all these scenarios, so that they share a browser and a cluster.
step browser env PROGRAM="${BINARIES:-$CARGO_TARGET_DIR/debug}/cybermesh" LOGS="$log_dir" \
    node --test-reporter=spec tests/console/main.js "${in_browser[@]}"
finish "$passed steps passed, $failed failed; $(sed -n 's/^browser tests: //p' "$log_dir/browser.log")"
