#!/usr/bin/env bash
# make cluster: four real validators under fire. KILLS (8) kills under a load of EVENTS (5000) with every event accounted for; all
# killed at once and leaders killed, ROUNDS (KILLS / 10 + 2) times each; half of them down; disks lost, copied back, tampered with;
# a clock ten minutes ahead; people at work; a thousand streams, and strangers at every port; a steady load for MINUTES (1). SEED (the clock).
. "$(dirname "$0")/steps.sh"
begin cluster
kills=${KILLS:-8} events=${EVENTS:-5000}
rounds=${ROUNDS:-$((kills / 10 + 2))}
# The program that ships is built alone, never with what other crates of the workspace turn on.
scenario() {
    cargo run -q -p cybermesh-e2e $LOCKED -- "$@" --program "$CARGO_TARGET_DIR/debug/cybermesh" ${SEED:+--seed "$SEED"}
}

step build cargo build -q -p cybermesh-e2e $LOCKED &&
    step program cargo build -q -p cybermesh $LOCKED || finish
step kills scenario kills --kills "$kills" --events "$events"
step cluster-crash scenario cluster-crash --rounds "$rounds"
step power scenario cluster-crash --power --rounds "$rounds"
step quorum-loss scenario quorum-loss
step leader-kills scenario leader-kills --kills "$rounds"
# Small caches and buffers are full soon: what grows after that is something else.
CYBERMESH_STORAGE__CACHE_MIB=8 CYBERMESH_STORAGE__BUFFER_MIB=4 step steady-load scenario steady-load --minutes "${MINUTES:-1}"
for one in clock-skew wiped-disk lost-payload stale-backup corrupt-state governance stream-fanout connection-flood; do step "$one" scenario "$one"; done
finish "$(grep -h '^kills:\|events applied' "$log_dir/kills.log" | tr -s ' ' | paste -sd';')"
