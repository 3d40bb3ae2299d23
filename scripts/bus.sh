#!/usr/bin/env bash
# `make kafka` tests four real validators, and the ingest crate alone, against Apache Kafka.
# The first scenario has KILLS (4) kills during EVENTS (3000) events, restarts the broker, and checks every record.
# SCENARIOS lists the further scenarios. The default omits `stream-failover`, which needs Chromium, and `alerts`, which takes ten
# minutes and needs Debian's Prometheus. SEED defaults to the current time.
. "$(dirname "$0")/steps.sh"
begin kafka broker
kills=${KILLS:-4} events=${EVENTS:-3000}

# BINARIES names a directory of prebuilt binaries. Otherwise `cybermesh` is built alone, so that it gets no features from test crates.
if [ -n "${BINARIES:-}" ]; then
    runner=$BINARIES/cybermesh-cluster program=$runner
else
    runner=$CARGO_TARGET_DIR/debug/cybermesh-cluster program=$CARGO_TARGET_DIR/debug/cybermesh
    step build cargo build -q -p cybermesh-e2e $LOCKED && step program cargo build -q -p cybermesh $LOCKED || finish
fi
step nodes scripts/kafka.sh run "$runner" kafka --kills "$kills" --events "$events" --program "$program" ${SEED:+--seed "$SEED"}
# Each scenario gets a fresh broker, because scenarios change its state. Some scenarios need authentication, and `kafka` runs
# again in that mode with one principal for each node.
for one in ${SCENARIOS-paused-publisher broker-outage censoring-validator event-flood long-outage byzantine-publisher topic-changes drill retention idle gateway-kills kafka wrong-password missing-acls}; do
    secure= more=()
    case $one in kafka | wrong-password | missing-acls) secure=1 ;; esac
    case $one in gateway-kills | stream-failover) more=(--kills "$kills" --events "$events") ;; esac
    step "$one" env KAFKA_SECURE=$secure scripts/kafka.sh run "$runner" "$one" "${more[@]}" --program "$program" ${SEED:+--seed "$SEED"}
done
# --workspace reuses the build of `make test`. Selecting one package would recompile it with other features.
step ingest scripts/kafka.sh run cargo test --workspace --test kafka --test gateway $LOCKED
finish "$(grep -h 'events sent\|applied, rejected' "$log_dir/nodes.log" | tr -s ' ' | paste -sd';')"
