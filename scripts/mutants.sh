#!/usr/bin/env bash
# `make mutants` disables each check of the Python verifier in turn. A test vector must detect each change.
. "$(dirname "$0")/steps.sh"
begin mutants
step mutants nice "$PY" tests/conformance/run_mutants.py
finish "$(tail -n 1 "$log_dir/mutants.log")"
