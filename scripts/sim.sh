#!/usr/bin/env bash
# `make sim` runs SEEDS (10) seeds of every plan at n ≤ 10, LARGE (1) seeds of selected plans at n = 31 and 100, and all
# Twins schedules of DEPTH (1) views.
. "$(dirname "$0")/steps.sh"
begin sim
seeds=${SEEDS:-10} large=${LARGE:-1} depth=${DEPTH:-1}
# The release build takes some minutes more to compile, which only a long sweep wins back.
[ "$seeds" -ge 100 ] && profile=release || profile=dev
sim() { cargo run -q --profile $profile -p cybermesh-sim $LOCKED -- "$@"; }

step build cargo build -q --profile $profile -p cybermesh-sim $LOCKED
step plans sim sweep --seeds "$seeds"
for nodes in 31 100; do
    for plan in calm lossy partition crash-random reconfigure byz-equivocating-proposer generic; do
        step "$plan-$nodes" sim sweep --plan "$plan" --nodes "$nodes" --seeds "$large"
        # The short form runs only one plan at n = 100.
        [ "$large" = 1 ] && [ "$nodes" = 100 ] && break
    done
done
step twins sim twins --depth "$depth"

printf '\n== closing lines\n'
for log in plans twins; do grep '^result:' "$log_dir/$log.log"; done
finish "$(sed -n 's/^result: pass sim: //p' "$log_dir/plans.log")"
