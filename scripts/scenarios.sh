#!/usr/bin/env bash
# `scenarios.sh cluster|kafka|hosts|enforce|detectors` runs one group of the scenarios that tests/e2e/tests/main.rs registers.
#
# SCENARIOS selects by the last part of the names. In the group `kafka`, `ingest` names the tests of single crates against
# a broker. BINARIES names a folder with the `cybermesh` program for all scenarios. SEED defaults to the current time.
# For `footprint`, the folder BINARIES also needs `cybermesh-agent`.
# SHORT=1 is the gate's form of `hosts` and `enforce`: three scenarios with the debug program, and twice the limits.
. "$(dirname "$0")/steps.sh"
group=$1
case $group in
    kafka) begin kafka broker ;;
    hosts | detectors) begin "$group" "$group" ;;
    enforce) if [ -n "${SHORT:-}" ]; then begin enforce hosts; else begin enforce enforce; fi ;;
    *) begin "$group" ;;
esac
# The nodes' homes lie beside the logs, so that those of an interrupted run are deleted with them.
case $group in hosts | enforce | detectors) export TMPDIR=$log_dir ;; esac
case $group${SHORT:+ short} in
    'hosts short') export SCENARIOS=${SCENARIOS:-split-15 cut-link moved} SLACK=${SLACK:-2} ;;
    'enforce short') export SCENARIOS=${SCENARIOS:-drop differential stopped-agent} SETS=${SETS:-10} SLACK=${SLACK:-2} ;;
esac

# --workspace reuses the build of `make test`. Selecting one package would recompile it with other features.
e2e=(--workspace --test e2e --profile "$group")
step list nextest list "${e2e[@]}" --message-format oneline || finish
known=$(sed -n 's/^cybermesh-e2e::e2e //p' "$log_dir/list.log")
[ "$group" != kafka ] || known+=$'\nkafka::ingest'
chosen=
for name in ${SCENARIOS:-$known}; do
    chosen+=$(grep -E "(^|::)$name\$" <<<"$known")$'\n' || { echo "result: fail $group: no scenario is named $name"; exit 1; }
done

has() { grep -qE "$1" <<<"$chosen"; }

# need <pattern of names> <requirement> <probe…> leaves out the scenarios whose probe fails.
need() {
    has "$1" || return 0
    PATH=$PATH:/usr/sbin:/sbin "${@:3}" >/dev/null && return 0
    not_run "$(grep -E "$1" <<<"$chosen" | paste -sd ' ' -)" "needs $2"
    chosen=$(grep -vE "$1" <<<"$chosen")
}
need ::go:: Go go version
need ::chromium:: Chromium sh -c 'command -v chromium || command -v google-chrome'
need ::prometheus:: "Debian's package of Prometheus" scripts/unpack.sh prometheus
need ::namespaces:: 'user namespaces' unshare -Urm true
need ::isolated:: 'network namespaces' unshare -Urn ip link set lo up
need ^hosts:: 'network namespaces with nftables' \
    unshare -Urn sh -ec 'ip link add name lan type bridge; ip link add type veth; nft add table bridge faults'
need '^enforce::|^detectors::' 'network namespaces with nftables and IPv6' \
    unshare -Urn sh -ec 'ip link add name lan type bridge; ip link add type veth; ip address add fd00::1/64 dev lan; nft add table inet test'
need ::stock:: "Debian's packages of the stock programs" scripts/unpack.sh enforcers
need ^detectors:: "Debian's packages of the detectors" scripts/unpack.sh detectors
need ::alone:: 'the release program, which SHORT does not build' test -z "${SHORT:-}"
# A scenario cannot download anything from its namespace.
! has '^enforce::kafka::|::isolated::' || step 'Apache Kafka' scripts/kafka.sh fetch || finish

if has ::ingest; then
    chosen=$(grep -v ::ingest <<<"$chosen")
    step ingest scripts/kafka.sh run cargo nextest run --workspace --test ingest --test gateway --profile broker $LOCKED
fi
has . || finish

if [ -z "${BINARIES:-}" ]; then
    # `cybermesh` is built alone, so that it gets no features from test crates.
    release='::release::|::isolated::|^hosts::|^enforce::|^detectors::'
    if [ -n "${SHORT:-}" ] || grep -vE "$release" <<<"$chosen" | grep -q .; then
        step program cargo build -q -p cybermesh $LOCKED || finish
    fi
    if [ -n "${SHORT:-}" ]; then
        export BINARIES=$CARGO_TARGET_DIR/debug
    elif has "$release"; then
        step 'release program' cargo build -q --release -p cybermesh $LOCKED || finish
        ! has ::alone:: || step 'agent alone' cargo build -q --release -p cybermesh-agent $LOCKED || finish
    fi
fi
# shellcheck disable=SC2086 # a list of words
step scenarios nextest run "${e2e[@]}" --no-capture -- --exact $chosen
printf '\n== closing lines\n'
grep -E '^ +(PASS|FAIL|SIG[A-Z]+|LEAK) \[' "$log_dir/scenarios.log" | awk '!seen[$NF]++'
finish "$(tally "$log_dir/scenarios.log")"
