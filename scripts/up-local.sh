#!/usr/bin/env bash
# `make up-local` runs the cluster of deploy/compose.yaml without containers, until Ctrl-C. Programs, settings, ports
# and homes are the same. Kafka needs Java 17 and Maven, and Prometheus comes from Debian's package. Logs go to
# deploy/net/log.
#
# net.sh explains PROFILE and BINARIES.
cd "$(dirname "$0")/.." || exit 1
. scripts/steps.sh
. scripts/net.sh

health() { "$program" health --home "$net/$1"; }
log() { cat "$net/log/$1"; }
refuse() { echo "up-local: $*" >&2; exit 1; }

start() { # start <name> <command…>
    local log=$net/log/$1
    shift
    "$@" >"$log" 2>&1 &
}

# Starts the broker with the settings of its container.
broker() {
    local settings
    settings=$(sed -n 's/^ *\(KAFKA_[A-Z_]*\): "*\([^"]*\)"*$/\1=\2/p' "$deploy/compose.yaml")
    # shellcheck disable=SC2086 # a list of words
    exec env $settings KAFKA_LOG_DIRS="$net/kafka" LIBS="$(KAFKA_VERSION=$kafka_version bash scripts/kafka.sh fetch)" bash "$deploy/image/kafka"
}
kafka_version=$(sed -n 's|.*image: apache/kafka:||p' "$deploy/compose.yaml")

begin up-local
[ ! -e "$net/endpoints.json" ] || [ -d "$net/kafka" ] ||
    refuse "deploy/net belongs to \`make up\` and its Kafka container; \`make down ALL=1\` removes both"
mkdir -p "$net"/{kafka,log}
step program build_program || finish
step kafka env KAFKA_VERSION="$kafka_version" bash scripts/kafka.sh fetch || finish
step chain begin_chain true || finish
! health node-1 >/dev/null 2>&1 || refuse "the cluster is already running"

trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT
start kafka broker
max_gib=$(sed -n 's/^ *CYBERMESH_STORAGE__MAX_GIB: //p' "$deploy/compose.yaml")
export CYBERMESH_STORAGE__MAX_GIB=$max_gib
for node in node-1 node-2 node-3 node-4; do start "$node" "$program" start --home "$net/$node"; done
if prometheus=$(command -v prometheus || echo "$(bash scripts/prometheus.sh)/usr/bin/prometheus") && [ -x "$prometheus" ]; then
    start prometheus "$prometheus" --config.file="$deploy/prometheus/prometheus.yml" --storage.tsdb.path="$net/prometheus" \
        --web.listen-address=127.0.0.1:9090
else
    not_run prometheus "Debian's package could not be downloaded"
fi
step ready ready || finish
say_how
echo '  Ctrl-C stops the cluster; its data stays in deploy/net'
trap finish INT TERM
wait
finish
