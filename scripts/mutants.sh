#!/usr/bin/env bash
# make mutants: leaves out each rule of the Python verifier once; a vector has to notice it.
. "$(dirname "$0")/steps.sh"
begin mutants
step mutants nice "$PY" deploy/kits/python/run_mutants.py
finish "$(tail -n 1 "$log_dir/mutants.log")"
