#!/usr/bin/env bash
# `make effects` runs the tests of the Python implementation, then compares it with the executor on random scenarios.
# The run has SEEDS (8) scenarios of EVENTS (3000) items, starting at seed FIRST (1). `make test` calls only
# compare_effects.
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# Writes the executor's trace of one scenario. BINARIES names a folder of prebuilt programs.
tell() {
    if [ -n "${BINARIES:-}" ]; then "$BINARIES/trace" "$@"; else cargo run -q -p cybermesh-effects --bin trace $LOCKED -- "$@"; fi
}

compare_effects() {
    local trace events=0 seed line
    "$PY" tests/oracle/effects_test.py || return 1
    trace=$(mktemp)
    for seed in $(seq "${FIRST:-1}" $((${FIRST:-1} + ${SEEDS:-8} - 1))); do
        tell --seed "$seed" --events "${EVENTS:-3000}" >"$trace" || return 1
        line=$("$PY" tests/oracle/effects_reference.py "$trace") || { echo "seed $seed: $line"; rm -f "$trace"; return 1; }
        echo "seed $seed: $line"
        events=$((events + $(sed -n 's/^agree: \([0-9]*\) events.*/\1/p' <<<"$line")))
    done
    rm -f "$trace"
    echo "effects: $events events of ${SEEDS:-8} scenarios, and the two implementations agree"
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
    begin effects
    step effects compare_effects
    finish "$(tail -n 1 "$log_dir/effects.log")"
fi
