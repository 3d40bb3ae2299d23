#!/usr/bin/env bash
# `make nightly` runs, at full length, the targets that `make check test` leaves out, and ends with one table.
# TARGETS selects among them, and EXCEPT leaves some out. A failed target does not stop the others.
. "$(dirname "$0")/steps.sh"
begin nightly
runs=(
    'demo DEMO_EXIT=1'
    'sim SEEDS=1000 LARGE=20'
    faults
    'model DEEP=1'
    crash
    'effects SEEDS=34'
    conditions
    mutate
    fuzz
    differential
    'cluster KILLS=64 EVENTS=100000 ROUNDS=20 MINUTES=10'
    'kafka KILLS=100 EVENTS=100000'
    hosts
    enforce
    detectors
    keycloak
    openapi
    console
    forward
    packages
    reproducible
    chart
    counts
    speed
    bench
)
known=" ${runs[*]%% *} "
for name in ${TARGETS:-} ${EXCEPT:-}; do
    [[ $known = *" $name "* ]] || { echo "result: fail nightly: $name is not among${known% }"; exit 1; }
done

for run in "${runs[@]}"; do
    name=${run%% *}
    [[ " ${TARGETS:-$known} " = *" $name "* && " ${EXCEPT:-} " != *" $name "* ]] || continue
    # shellcheck disable=SC2086 # a list of words
    step "$name" make $run </dev/null
    result=$(sed -n "s/^result: [a-z]* $name: /: /p" "$log_dir/$name.log" | tail -n 1)
    rows[${#rows[@]} - 1]+=$result
    [[ $result != *'NOT RUN'* ]] || skipped+="; NOT RUN: a part of $name"
done
finish "$passed targets passed, $failed failed"
