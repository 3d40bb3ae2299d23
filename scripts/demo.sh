#!/usr/bin/env bash
# make demo: four validators on this machine, shown at work. DEMO_EXIT=1 ends after the tour; otherwise the cluster goes on
# until Ctrl-C. The exit code is the verdict; only a demo that did not come to its end closes with `result: fail`.
. "$(dirname "$0")/steps.sh"
announce debug/cybermesh 7
begin demo program

# Only the program is built, without the crates and features that tests need.
cargo build -p cybermesh $LOCKED && "$CARGO_TARGET_DIR/debug/cybermesh" dev --demo ${DEMO_EXIT:+--exit}
code=$?
[ "$code" = 0 ] || echo "result: fail demo (exit code $code)"
exit "$code"
