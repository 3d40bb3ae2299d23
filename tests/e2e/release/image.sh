#!/usr/bin/env bash
# Collects the image's files for the binaries in BINARIES, and runs image.py in its own network.
set -euo pipefail
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

bash deploy/image/collect.sh "$BINARIES" "$scratch/image"
# The example producer's go.mod selects a Go that is new enough.
go build -C deploy/model/go -o "$scratch/proxy" "$PWD/tests/e2e/release/tls_proxy.go"

# librdkafka resolves no name to IPv4 while 127.0.0.1 is the only address. The proxy has the second.
KAFKA_IP=localhost unshare --net \
    sh -ec 'ip link set lo up; ip address add 127.0.0.2/32 dev lo; exec "$@"' - \
    scripts/kafka.sh run "$PY" tests/e2e/release/image.py "$BINARIES/cybermesh" "$scratch"
