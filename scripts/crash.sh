#!/usr/bin/env bash
# `make crash` tests the three stores of a node. KILLS (60) rounds kill the process, at random moments and at failpoints
# in turn. CUTS (a third of KILLS) rounds cut the power. Further runs omit each kind of sync once and fail a write. SEED
# defaults to 1. Pruning, joining, indexing, a rollback and a migration are killed, and lose power, at each of their steps.
. "$(dirname "$0")/steps.sh"
begin crash
kills=${KILLS:-60} seed=${SEED:-1}
cuts=${CUTS:-$((kills / 3))}
crash() { cargo run -q -p cybermesh-crash $LOCKED -- "$@"; }
# The only migration belongs to a protocol version for tests.
newer() { CYBERMESH_TEST_PROTOCOL_MAX=18 "$@"; }
on_small_disk() { unshare -Urm sh -c 'mount -t tmpfs -o size=32m disk /mnt && exec "$@" /mnt' - "$@"; }

step build cargo build -q -p cybermesh-crash $LOCKED
step kills crash kills "$kills" "$seed"
step cuts crash cuts "$cuts" "$seed"
step steps crash steps "$seed"
step migration newer crash migration "$seed"
if unshare -Urm true 2>/dev/null; then
    step 'full disk' newer on_small_disk "$CARGO_TARGET_DIR/debug/cybermesh-crash" migration-on
else
    not_run 'full disk' 'needs user namespaces'
fi
step 'syncs left out' crash finds "$seed"
step 'failed writes' crash refuses "$seed"
finish "$(tail -n 1 "$log_dir/kills.log"); $(tail -n 1 "$log_dir/cuts.log"); $(tail -n 1 "$log_dir/steps.log")"
