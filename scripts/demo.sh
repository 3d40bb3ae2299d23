#!/usr/bin/env bash
# `make demo` shows four local validators at work. The cluster runs until Ctrl-C, or with DEMO_EXIT=1 until the last
# step. A demo that fails ends with `result: fail` and a non-zero exit code.
. "$(dirname "$0")/steps.sh"
announce debug/cybermesh 10
begin demo program
BINARIES= PROFILE=dev
. scripts/program.sh

# Only the program is built, without the crates and features that tests need.
# shellcheck disable=SC2086 # a list of words
build_program $trial && "$program" dev --demo ${DEMO_EXIT:+--exit}
code=$?
[ "$code" = 0 ] || echo "result: fail demo (exit code $code)"
exit "$code"
