#!/usr/bin/env bash
# `make conditions` compares CONDITIONS (100000) random conditions of policies with Google's CEL runtime, from SEED (1).
. "$(dirname "$0")/steps.sh"
begin conditions
step binaries cargo build -q -p cybermesh-effects --bin conditions $LOCKED
step conditions "$PY" tests/oracle/conditions_test.py "$CARGO_TARGET_DIR/debug" "${CONDITIONS:-100000}" "${SEED:-1}"
finish "$(tail -n 1 "$log_dir/conditions.log")"
