#!/usr/bin/env bash
# `make cluster` runs the scenarios that need no broker against four real validators (see `cybermesh-cluster --help`).
# SCENARIOS selects among them. KILLS (8) and EVENTS (5000) size `kills`. ROUNDS (KILLS / 10 + 2) sizes `cluster-crash`, `power` and
# `leader-kills`. MINUTES (1) is the duration of `steady-load`, and LIMIT_MINUTES (30) that of `retention`. ROWS (1000000) and
# HEIGHTS (3000) size `join`. scenario.sh explains BINARIES and SEED.
. "$(dirname "$0")/steps.sh"
begin cluster
. scripts/scenario.sh
kills=${KILLS:-8} events=${EVENTS:-5000}
rounds=${ROUNDS:-$((kills / 10 + 2))}
all='kills cluster-crash power quorum-loss leader-kills steady-load clock-skew wiped-disk wiped-archive lost-payload stale-backup
    corrupt-state scrub full governance removal stream-fanout connection-flood idle join retention'

for one in ${SCENARIOS:-$all}; do
    command_for "${one/#power/cluster-crash}"
    case $one in
        kills) command+=(--kills "$kills" --events "$events") ;;
        cluster-crash) command+=(--rounds "$rounds") ;;
        power) command+=(--power --rounds "$rounds") ;;
        leader-kills) command+=(--kills "$rounds") ;;
        # Small caches and buffers fill quickly, so any later memory growth has another cause.
        steady-load) command=(env CYBERMESH_STORAGE__CACHE_MIB=8 CYBERMESH_STORAGE__BUFFER_MIB=4 "${command[@]}" --minutes "${MINUTES:-1}") ;;
        join) command+=(${ROWS:+--rows "$ROWS"} ${HEIGHTS:+--heights "$HEIGHTS"}) ;;
        retention) command+=(--max-gib 1 --seconds "$((${LIMIT_MINUTES:-30} * 60))") ;;
    esac
    step "$one" "${command[@]}"
done
finish "$(grep -hs '^kills:\|events applied' "$log_dir/kills.log" | tr -s ' ' | paste -sd';')"
