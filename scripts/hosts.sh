#!/usr/bin/env bash
# `make hosts` runs four, five and seven nodes in network namespaces, and breaks the network between them under load.
# SCENARIOS selects among the scenarios of `cybermesh-cluster hosts --help`. SLACK (1) multiplies the limits of times and
# shares. SHORT=1 is the form of the gate: three scenarios, with twice the limits. scenario.sh explains BINARIES.
. "$(dirname "$0")/steps.sh"
begin hosts hosts
. scripts/scenario.sh
[ -z "${SHORT:-}" ] || : "${SCENARIOS:=split-15 cut-link moved}" "${SLACK:=2}"

probe='ip link add name lan type bridge; ip link add type veth; nft add table bridge faults'
if ! refusal=$(PATH=$PATH:/usr/sbin:/sbin unshare -Urn sh -ec "$probe" 2>&1); then
    not_run hosts "no network namespaces with nftables: ${refusal%%$'\n'*}"
    finish
fi
if [ -n "${BINARIES:-}${SHORT:-}" ]; then
    command_for hosts
else
    # Seven debug builds that forward gossip need more than two cores.
    build_once build -p cybermesh-e2e
    build_once program --release -p cybermesh
    command=("$CARGO_TARGET_DIR/debug/cybermesh-cluster" hosts --program "$CARGO_TARGET_DIR/release/cybermesh" ${SEED:+--seed "$SEED"})
fi
# The nodes' homes lie beside the logs, so that those of an interrupted run are deleted with them.
# shellcheck disable=SC2086 # a list of words
step hosts env TMPDIR="$log_dir" "${command[@]}" --slack "${SLACK:-1}" ${SCENARIOS:-}
finish "$(grep -c ' ok$' "$log_dir/hosts.log") figures within their limits, $(grep -c ' FAIL$' "$log_dir/hosts.log") beyond"
