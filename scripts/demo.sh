#!/usr/bin/env bash
# `make demo` shows four local validators at work. The cluster runs until Ctrl-C, or with DEMO_EXIT=1 until the last
# step. A demo that fails ends with `result: fail` and a non-zero exit code.
. "$(dirname "$0")/steps.sh"
announce trial/cybermesh 8
unmet=$(sh scripts/setup.sh network) || target=demo give_up 'the setup did not finish'
[ -z "$unmet" ] || echo "The demo may write a list in place of dropping a packet: ${unmet#*: }"
begin demo
build_binary dev || finish
leave_copy
trap - INT
"$bin_dir/cybermesh" dev --demo ${DEMO_EXIT:+--exit} || give_up "exit code $?"
