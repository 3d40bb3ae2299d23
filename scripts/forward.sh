#!/usr/bin/env bash
# `make forward` tests `cybermesh forward` and the gateway's sources with four real validators, Apache Kafka, Redis,
# PostgreSQL, rsyslog, moto for AWS, and rotel for traces. SCENARIOS selects among the scenarios of tests/forward/main.py.
# SHORT=1 is the form of the gate: small sizes, and none of `pruned`, `bench`, `traces-cost` and those of the journal.
#
# PROFILE (release) is the build profile. BINARIES names a folder with a prebuilt `cybermesh` that has the feature `aws`,
# as the program of `make test` does.
. "$(dirname "$0")/steps.sh"
begin forward forward
. scripts/program.sh

step program build_program --features aws || finish
step kafka scripts/kafka.sh fetch || finish
# shellcheck disable=SC2086 # a list of words
step scenarios "$FORWARD_VENV/bin/python" -u tests/forward/main.py "$program" "$log_dir" ${SCENARIOS:-}
printf '\n== closing lines\n'
grep -E '^(ok|FAILED): ' "$log_dir/scenarios.log"
finish "scenarios: $(tail -n 1 "$log_dir/scenarios.log")"
