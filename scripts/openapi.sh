#!/usr/bin/env bash
# `make openapi` tests the HTTP API with a client generated from its OpenAPI document, and with Schemathesis.
# BINARIES names a folder with a prebuilt `cybermesh`.
. "$(dirname "$0")/steps.sh"
begin openapi openapi
[ -n "${BINARIES:-}" ] || step program cargo build -q -p cybermesh $LOCKED || finish
PATH=$OPENAPI_VENV/bin:$PATH step api python tests/openapi/run.py "${BINARIES:-$CARGO_TARGET_DIR/debug}/cybermesh"
finish "$(tail -n 1 "$log_dir/api.log")"
