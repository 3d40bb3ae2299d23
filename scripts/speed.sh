#!/usr/bin/env bash
# `make speed` measures four replicas of the release program (see speed.py). BASE names another `cybermesh` program to
# compare with. RUNS is the number of runs of each program: 5 in a comparison, and otherwise 1. BINARIES names a folder
# with a prebuilt `cybermesh`. STORED (1000000) is the number of subjects that each run stores first.
. "$(dirname "$0")/steps.sh"
begin speed
[ -n "${BINARIES:-}" ] || step build cargo build -q --release -p cybermesh $LOCKED || finish
runs=${BASE:+5}
step speed "$PY" scripts/speed.py --runs "${RUNS:-${runs:-1}}" --stored "${STORED:-1000000}" \
    ${BASE:+"$BASE"} "${BINARIES:-$CARGO_TARGET_DIR/release}/cybermesh"
finish
