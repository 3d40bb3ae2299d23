#!/usr/bin/env bash
# `make speed` measures four replicas of the release program (see speed.py). BASE names another `cybermesh` program to
# compare with. RUNS (1) is the number of runs, and SECONDS (60) the length of a round. BINARIES names a folder
# with a prebuilt `cybermesh`. STORED (1000000) is the number of subjects that each run stores first.
# In bash, $SECONDS is a clock, so the script reads the environment.
round=$(printenv SECONDS)
. "$(dirname "$0")/steps.sh"
begin speed
[ -n "${BINARIES:-}" ] || step build cargo build -q --release -p cybermesh $LOCKED || finish
step speed "$PY" scripts/speed.py --runs "${RUNS:-1}" --seconds "${round:-60}" --stored "${STORED:-1000000}" \
    ${BASE:+"$BASE"} "${BINARIES:-$CARGO_TARGET_DIR/release}/cybermesh"
finish
