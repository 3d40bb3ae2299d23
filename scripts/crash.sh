#!/usr/bin/env bash
# `make crash` tests the three stores of a node. KILLS (60) rounds kill the process, at random moments and at failpoints
# in turn. CUTS (a third of KILLS) rounds cut the power. Further runs omit each kind of sync once and fail a write. SEED
# defaults to 1. Pruning, joining and indexing are killed, and lose power, at each of their steps.
. "$(dirname "$0")/steps.sh"
begin crash
kills=${KILLS:-60} seed=${SEED:-1}
cuts=${CUTS:-$((kills / 3))}
crash() { cargo run -q -p cybermesh-crash $LOCKED -- "$@"; }

step build cargo build -q -p cybermesh-crash $LOCKED
step kills crash kills "$kills" "$seed"
step cuts crash cuts "$cuts" "$seed"
step steps crash steps "$seed"
step 'syncs left out' crash finds "$seed"
step 'failed writes' crash refuses "$seed"
finish "$(tail -n 1 "$log_dir/kills.log"); $(tail -n 1 "$log_dir/cuts.log"); $(tail -n 1 "$log_dir/steps.log")"
