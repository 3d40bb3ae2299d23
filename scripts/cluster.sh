#!/usr/bin/env bash
# `make cluster` runs the scenarios that need no broker against four real validators (see `cybermesh-cluster --help`).
# KILLS (8) and EVENTS (5000) size the `kills` scenario. ROUNDS (KILLS / 10 + 2) sizes `cluster-crash` and `leader-kills`.
# MINUTES (1) is the duration of `steady-load`. SEED defaults to the current time.
# ROWS (20000) and HEIGHTS (300) size `join`, which checks its limits on time only with ROWS=1000000.
# Those limits assume a release build. BINARIES names a directory with a prebuilt `cybermesh-cluster` and `cybermesh`.
. "$(dirname "$0")/steps.sh"
begin cluster
kills=${KILLS:-8} events=${EVENTS:-5000}
rounds=${ROUNDS:-$((kills / 10 + 2))}
binaries=${BINARIES:-$CARGO_TARGET_DIR/debug}
scenario() { "$binaries/cybermesh-cluster" "$@" --program "$binaries/cybermesh" ${SEED:+--seed "$SEED"}; }

# `cybermesh` is built alone, so that it gets no features from test crates.
if [ -z "${BINARIES:-}" ]; then
    step build cargo build -q -p cybermesh-e2e $LOCKED && step program cargo build -q -p cybermesh $LOCKED || finish
fi
step kills scenario kills --kills "$kills" --events "$events"
step cluster-crash scenario cluster-crash --rounds "$rounds"
step power scenario cluster-crash --power --rounds "$rounds"
step quorum-loss scenario quorum-loss
step leader-kills scenario leader-kills --kills "$rounds"
# Small caches and buffers fill quickly, so any later memory growth has another cause.
CYBERMESH_STORAGE__CACHE_MIB=8 CYBERMESH_STORAGE__BUFFER_MIB=4 step steady-load scenario steady-load --minutes "${MINUTES:-1}"
step join scenario join --rows "${ROWS:-20000}" --heights "${HEIGHTS:-300}"
for one in clock-skew wiped-disk lost-payload stale-backup corrupt-state scrub full idle governance stream-fanout connection-flood; do step "$one" scenario "$one"; done
# The folders must reach their limit, so the run takes at least ten minutes. The full length is MINUTES=30.
step retention scenario retention --max-gib 1 --seconds "$((${MINUTES:-1} > 10 ? MINUTES * 60 : 600))"
finish "$(grep -h '^kills:\|events applied' "$log_dir/kills.log" | tr -s ' ' | paste -sd';')"
