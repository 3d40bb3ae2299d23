# Bash functions that run the steps of a make target and print a table of their results.
#
#   announce <product> <minutes>   say how long the first run takes, unless the target directory contains that product
#   begin <target> [<need>]    enter the clone, install what is missing (needs: see setup.sh), and build the console's verifier
#   step <name> <command…>     run the command and record its result; later steps run even after a failure
#   not_run <name> <reason>    record a skipped step, which the table, the result line and the gate report
#   nextest <run|list> <…>     run cargo-nextest, which is installed first if it is missing
#   finish [<words>]           print the table and the result line, and set the script's exit code

set -uo pipefail

announce() {
    . "$(dirname "${BASH_SOURCE[0]}")/env.sh"
    [ -e "$CARGO_TARGET_DIR/$1" ] ||
        echo "The first run installs what is missing and compiles some 400 crates: about $2 minutes on 2 cores. Later runs reuse them."
}

build_verifier() {
    sh scripts/wasm.sh || { echo "result: fail $target: the console's verifier did not build"; exit 1; }
}

begin() {
    cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1
    . scripts/env.sh
    . scripts/target.sh
    export PYTHONPATH=$PWD/deploy/kits/python:$PWD/tests/support
    target=$1 rows=() failed=0 passed=0 skipped='' began=$SECONDS
    sh scripts/setup.sh "${2:-}" || { echo "result: fail $target: setup did not finish"; exit 1; }
    claim || { echo "result: fail $target: the target directory is taken"; exit 1; }
    case $target in
        sim | faults | model | costs | counts | crash | effects | mutants | mutate | fuzz | sizes | differential | nightly | reproducible) ;;
        # A changed verifier takes too long to build for every edit.
        quick) [ -e "$CARGO_TARGET_DIR/console/verifier.wasm" ] || build_verifier ;;
        # These targets compile the program even if BINARIES is set.
        demo | warm | test | bench | bless | coverage) build_verifier ;;
        # The other targets build the program, which embeds the module.
        *) [ -n "${BINARIES:-}" ] || build_verifier ;;
    esac
    # Each run has its own log folder, because clones share the cache. Logs are kept for a week.
    mkdir -p "$CYBERMESH_CACHE/log"
    find "$CYBERMESH_CACHE/log" -mindepth 1 -maxdepth 1 -mtime +7 -exec rm -rf {} +
    log_dir=$(mktemp -d "$CYBERMESH_CACHE/log/$target.XXXXXX") || exit 1
}

row() { rows+=("$(printf '%-8s %6s  %s' "$1" "$2" "$3")"); }

step() {
    local name=$1 at=$SECONDS code
    shift
    printf '\n== %s\n' "$name"
    "$@" 2>&1 | tee "$log_dir/$name.log"
    code=${PIPESTATUS[0]}
    if [ "$code" = 0 ]; then
        passed=$((passed + 1)); row pass "$((SECONDS - at)) s" "$name"
    else
        failed=$((failed + 1)); row FAIL "$((SECONDS - at)) s" "$name (exit code $code)"
    fi
    return "$code"
}

not_run() {
    printf '\nnot run: %s (%s)\n' "$1" "$2"
    skipped+="; NOT RUN: $1"; row 'not run' - "$1 ($2)"
    [ -z "${NOT_RUN:-}" ] || echo "$1 ($2)" >>"$NOT_RUN"
}

nextest() { sh scripts/tool.sh nextest && cargo nextest "$1" $LOCKED "${@:2}"; }

# Prints the totals in a log of nextest. The tests that a filter left out are not counted.
tally() { sed -n 's/, [0-9]* skipped$//; s/^ *Summary \[[^]]*\] //p' "$1"; }

finish() {
    local words=${1:-"$passed steps passed, $failed failed"}$skipped
    printf '\n'
    printf '%s\n' "${rows[@]}"
    if [ "$failed" = 0 ]; then
        echo "result: pass $target: $words, $((SECONDS - began)) s"
    else
        echo "result: fail $target: $words, $((SECONDS - began)) s (logs: $log_dir)"
    fi
    exit $((failed > 0))
}
