# Bash functions that run the steps of a make target, and print a table of their results and times.
#
#   announce <product> <minutes>   say how long the first run takes, unless that product is built
#   begin <target> [<need>…]       install what is missing (needs: see needs.sh), and enter the copy, if there is one
#   step <name> <command…>         run the command and record its result; later steps run even after a failure
#   not_run <name> <remedy>        record a step that this machine cannot run, which is a failure in CI
#   finish [<words>]               print the table and the result line, and exit

set -uo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1
. scripts/env.sh
. scripts/copy.sh
. deploy/release/stage.sh

target='' rows=() failed=0 passed=0 skipped='' epilogue=''
# nextest handles Ctrl-C itself, after which Bash would go on with the next step.
trap 'give_up interrupted' INT

# Prints the directory of cargo's products. A machine without Rust has none yet.
target_directory() {
    if [ -n "$CYBERMESH_BUILD" ]; then
        echo "$CYBERMESH_BUILD/target"
    else
        cargo metadata --no-deps --format-version 1 2>/dev/null | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'
    fi
}

announce() {
    [ -e "$(target_directory)/$1" ] ||
        echo "The first run installs what is missing and compiles some 400 crates: about $2 minutes on 2 cores. Later runs reuse them."
}

give_up() { echo "result: fail $target: $1"; exit 1; }

patterns() { tr -s ' ' '\n' <<<"${ONLY:-.}" | grep .; }

begin() {
    local unmet
    target=$1
    # These mistakes would otherwise show only after the build.
    [[ ${SEED-0} =~ ^(0|[1-9][0-9]{0,14})$ ]] || give_up "SEED is $SEED, but must be a whole number of at most 15 digits"
    grep -qE -e "$(patterns)" <<<''
    [ $? -lt 2 ] || give_up "ONLY is $ONLY, but must be regular expressions"

    unmet=$(sh scripts/setup.sh "${@:2}") || give_up 'the setup did not finish'
    [ -z "$unmet" ] || give_up "$unmet"
    . scripts/env.sh # The setup may have installed Rust.
    # In the copy, a change of Cargo.lock would be lost.
    cargo update --quiet --workspace $LOCKED || give_up 'cargo cannot resolve the dependencies'
    if [ -n "$CYBERMESH_BUILD" ]; then
        enter_copy && configure_rocksdb || give_up "the clone cannot be copied to $CYBERMESH_BUILD"
    else
        CLONE=$PWD CARGO_TARGET_DIR=$(target_directory)
        export CLONE CARGO_TARGET_DIR
    fi
    row pass "$SECONDS s" setup

    export PYTHONPATH=$PWD/ingest/sdk:$PWD/tests/support
    # Each run has its own log directory, because clones share the cache. Logs are kept for a week.
    mkdir -p "$CYBERMESH_CACHE/log"
    find "$CYBERMESH_CACHE/log" -mindepth 1 -maxdepth 1 -mtime +7 -exec rm -rf {} +
    LOGS=$(mktemp -d "$CYBERMESH_CACHE/log/$target.XXXXXX") && export LOGS || exit 1
    # Without a cache, each of the many short Python processes would compile its libraries again.
    export PYTHONPYCACHEPREFIX=$LOGS/.python PYTHONDONTWRITEBYTECODE=
}

row() { rows+=("$(printf '%-8s %7s  %s' "$1" "$2" "$3")"); }

step() {
    local name=$1 at=$SECONDS code
    shift
    printf '\n== %s\n' "$name"
    in_copy "$@" | tee -i "$LOGS/$name.log"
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
    skipped+="; NOT RUN${CI:+, which fails in CI}: $1"; row 'not run' - "$1 ($2)"
    [ -z "${CI:-}" ] || failed=$((failed + 1))
}

finish() {
    local words=${1:-"$passed steps passed, $failed failed"}$skipped
    rm -rf "$LOGS/.python"
    printf '\n'
    printf '%s\n' "${rows[@]}"
    [ -z "$epilogue" ] || printf '\n%s\n' "$epilogue"
    [ "$failed" = 0 ] || give_up "$words, $SECONDS s (logs: $LOGS)"
    echo "result: pass $target: $words, $SECONDS s"
    exit 0
}

# `build_binary dev|release` builds the demo's binary or those of a release, and names their directory in $bin_dir.
# BINARIES names a directory with prebuilt release binaries.
build_binary() {
    case $1 in
        dev) bin_dir=$CARGO_TARGET_DIR/trial/bin; step 'unoptimised binary' build_trial && step verifier build_trial_verifier ;;
        release)
            bin_dir=$(cd "$CLONE" && realpath -m "${BINARIES:-$CARGO_TARGET_DIR/staged/bin}")
            [ -n "${BINARIES:-}" ] || step 'release binaries' build_release ;;
        *) give_up "PROFILE is $1, but must be dev or release" ;;
    esac
}

# This binary reads the console's verifier from a file, so `make demo` can build that later.
build_trial() {
    cargo build -p cybermesh -p cybermesh-features --no-default-features --features cybermesh-console/external-verifier $LOCKED || return
    [ ! "$CARGO_TARGET_DIR/debug/cybermesh" -ef "$bin_dir/cybermesh" ] || return 0
    # The verifier of an earlier build may not match the new binary.
    rm -f "$bin_dir/../lib/cybermesh/verifier.wasm"
    # A build of the tests replaces the binary in `debug`.
    mkdir -p "$bin_dir" && ln -f "$CARGO_TARGET_DIR/debug/cybermesh" "$bin_dir/"
}

build_trial_verifier() {
    local module=$CARGO_TARGET_DIR/console/verifier.wasm
    sh scripts/wasm.sh || return
    # A link appears at once, so a running binary never reads half a file.
    [ ! -e "$module" ] || { mkdir -p "$bin_dir/../lib/cybermesh" && ln -f "$module" "$bin_dir/../lib/cybermesh/"; }
}

build_release() {
    local name
    bash deploy/release/compile.sh || return
    for name in cybermesh cybermesh-agent cybermesh-gateway; do
        stage_binary "$CARGO_TARGET_DIR/dist/release/$name" "$CARGO_TARGET_DIR/staged" || return
    done
}
