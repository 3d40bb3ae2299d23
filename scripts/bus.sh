#!/usr/bin/env bash
# `make kafka` tests four real validators, and the ingest crate alone, against Apache Kafka. SCENARIOS selects among the runs below.
# `kafka` has KILLS (4) kills during EVENTS (3000) events, restarts the broker, and checks every record. `kafka-secure` repeats that
# with one principal for each node. The default omits `stream-failover`, which needs Chromium, and `alerts`, which takes ten
# minutes and needs Debian's Prometheus. `go-detector` needs Go. scenario.sh explains BINARIES and SEED.
. "$(dirname "$0")/steps.sh"
begin kafka broker
. scripts/scenario.sh
all='kafka ingest paused-publisher broker-outage censoring-validator event-flood long-outage byzantine-publisher topic-changes drill
    retired-keys missing-records gateway-kills go-detector kafka-secure wrong-password missing-acls commits-only consumer-acls idle retention'

for one in ${SCENARIOS:-$all}; do
    if [ "$one" = go-detector ]; then
        command -v go >/dev/null || { not_run "$one" 'Go is not installed'; continue; }
        export GO_DETECTOR=$CARGO_TARGET_DIR/go-detector
        step go-build go build -C deploy/kits/go -buildvcs=false -o "$GO_DETECTOR" . || continue
    fi
    case $one in
        # --workspace reuses the build of `make test`. Selecting one package would recompile it with other features.
        ingest) command=(cargo test --workspace --test kafka --test gateway $LOCKED) ;;
        *) command_for "${one%-secure}" ;;
    esac
    case $one in kafka* | gateway-kills | stream-failover) command+=(--kills "${KILLS:-4}" --events "${EVENTS:-3000}") ;; esac
    case $one in kafka-secure | wrong-password | missing-acls | commits-only | consumer-acls) secure=1 ;; *) secure= ;; esac
    # Each run gets a fresh broker, because scenarios change its state.
    step "$one" env KAFKA_SECURE=$secure scripts/kafka.sh run "${command[@]}"
done
finish "$(grep -hs 'events sent\|applied, rejected' "$log_dir/kafka.log" | tr -s ' ' | paste -sd';')"
