#!/usr/bin/env bash
# `make demo` shows four local validators at work. The cluster runs until Ctrl-C, or with DEMO_EXIT=1 until the last
# step. A demo that fails ends with `result: fail` and a non-zero exit code.
. "$(dirname "$0")/steps.sh"
announce trial/bin/cybermesh 8
unmet=$(sh scripts/setup.sh network) || target=demo give_up 'the setup did not finish'
[ -z "$unmet" ] || echo "The demo may write a list in place of dropping a packet: ${unmet#*: }"
begin demo
bin_dir=$CARGO_TARGET_DIR/trial/bin
step 'unoptimised binary' build_trial || finish
trap - INT

# Only the console needs the verifier, so it is built with the processor time that the demo leaves.
build_verifier_meanwhile() {
    local log=$LOGS/verifier.log at=$SECONDS
    renice -n 19 -p "$BASHPID" >/dev/null
    if ! in_copy build_trial_verifier >"$log" 2>&1 || [ ! -e "$bin_dir/../lib/cybermesh/verifier.wasm" ]; then
        printf '\n%s\n%s\n' "The console's verifier could not be built, so the console won't work:" "$(tail -n 5 "$log")"
    elif [ $((SECONDS - at)) -ge 10 ]; then
        printf '\n%s\n' "The console's verifier is ready. If the console is open, reload it."
    fi
}
[ -e "$CARGO_TARGET_DIR/console/verifier.wasm" ] || [ -n "${DEMO_EXIT:-}" ] ||
    echo "The console's verifier is being built in the background. The console works in a few minutes, or later on a busy machine."
# In a process group of its own, the build can be ended as a whole. The next run continues it.
set -m
build_verifier_meanwhile </dev/null &
set +m
trap 'for job in $(jobs -rp); do kill -- "-$job"; done' EXIT

leave_copy
"$bin_dir/cybermesh" dev --demo ${DEMO_EXIT:+--exit} || give_up "exit code $?"
