#!/bin/sh
# Formats Rust, JavaScript and Python at one width. With --check, it only names the files that differ.
set -eu
. "$(dirname "$0")/env.sh"
cd "$(dirname "$0")/.."
status=0

cargo fmt --all "$@" || status=1
"$PY" -m ruff format --no-cache --isolated --line-length 110 --target-version py311 --config 'include = ["*.py"]' "$@" . || status=1
"$CYBERMESH_CACHE/console/node_modules/.bin/prettier" --no-config --print-width 110 --single-quote --log-level warn \
    "${1:---write}" '{node,tests}/console/**/*.js' || status=1
exit $status
