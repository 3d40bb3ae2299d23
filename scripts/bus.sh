#!/usr/bin/env bash
# make kafka: the bus edge against Apache Kafka, by itself and as part of four real validators. KILLS (4) kills under EVENTS (3000)
# events, and the broker goes and comes back; every record accounted for. Then SCENARIOS of harder weather (most): `streams` needs Chromium,
# and `alerts` takes ten minutes and Debian's Prometheus. SEED (the clock).
. "$(dirname "$0")/steps.sh"
begin kafka broker
kills=${KILLS:-4} events=${EVENTS:-3000}

# BINARIES names a folder of programs that are built already. Otherwise the program that ships is built alone, never with what other
# crates of the workspace turn on.
if [ -n "${BINARIES:-}" ]; then
    runner=$BINARIES/cybermesh-cluster program=$runner
else
    runner=$CARGO_TARGET_DIR/debug/cybermesh-cluster program=$CARGO_TARGET_DIR/debug/cybermesh
    step build cargo build -q -p cybermesh-e2e $LOCKED && step program cargo build -q -p cybermesh $LOCKED || finish
fi
step nodes scripts/kafka.sh run "$runner" kafka --kills "$kills" --events "$events" --program "$program" ${SEED:+--seed "$SEED"}
# Each with a broker of its own: what is done to one stays with it. Some need one that asks who its clients are; `kafka` is told there once
# more, with one principal for each node.
for one in ${SCENARIOS-paused-publisher broker-outage censoring-validator event-flood long-outage byzantine-publisher topic-changes gateway-kills kafka wrong-password missing-acls}; do
    secure= more=()
    case $one in kafka | wrong-password | missing-acls) secure=1 ;; esac
    case $one in gateway-kills | stream-failover) more=(--kills "$kills" --events "$events") ;; esac
    step "$one" env KAFKA_SECURE=$secure scripts/kafka.sh run "$runner" "$one" "${more[@]}" --program "$program" ${SEED:+--seed "$SEED"}
done
# With the whole workspace, as the tests are built: alone it would be compiled anew, with other features.
step ingest scripts/kafka.sh run cargo test --workspace --test kafka --test gateway $LOCKED
finish "$(grep -h 'events sent\|applied, rejected' "$log_dir/nodes.log" | tr -s ' ' | paste -sd';')"
