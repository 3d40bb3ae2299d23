#!/usr/bin/env bash
# Provides the third-party images that deploy/compose.yaml names. If no image registry is reachable, the script builds
# substitutes from Debian's packages and the official artifacts. That build needs root and debootstrap.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

have() { docker image inspect "$1" >/dev/null 2>&1 || timeout 300 docker pull -q "$1" 2>/dev/null; }

prometheus() {
    local staging
    staging=$(mktemp -d)
    cp -r "$(bash scripts/prometheus.sh)" "$staging/tree"
    mkdir -p "$staging"/tree/{prometheus,tmp,etc/prometheus}
    ldd "$staging/tree/usr/bin/prometheus" | grep -o '/[^ ]*' | while read -r library; do
        install -D "$library" "$staging/tree/$library"
    done
    tar -C "$staging/tree" --exclude usr/share/doc -c . |
        docker import --change 'ENTRYPOINT ["/usr/bin/prometheus"]' --change 'WORKDIR /prometheus' - "$1" >/dev/null
    rm -rf "$staging"
}

kafka() {
    local staging jars
    staging=$(mktemp -d)
    jars=$(KAFKA_VERSION=${1##*:} bash scripts/kafka.sh fetch)
    command -v debootstrap >/dev/null || apt-get install -y -q debootstrap >/dev/null
    debootstrap --variant=minbase --include=openjdk-17-jre-headless,ca-certificates-java bookworm "$staging/tree" >"$staging/log" ||
        { tail -n 5 "$staging/log"; return 1; }
    mkdir -p "$staging/tree/opt/kafka/libs" "$staging/tree/var/lib/kafka/data"
    cp "$jars"/*.jar "$staging/tree/opt/kafka/libs/"
    install -m 755 deploy/image/kafka "$staging/tree/usr/bin/kafka"
    rm -rf "$staging"/tree/var/cache/apt "$staging"/tree/usr/share/{doc,man,locale}
    tar -C "$staging/tree" -c . | docker import --change 'ENTRYPOINT ["/usr/bin/kafka"]' - "$1" >/dev/null
    rm -rf "$staging"
}

make_own() {
    have "$1" && return
    echo "images: $1 could not be pulled; building a substitute from Debian's packages"
    "$2" "$1"
}

make_own apache/kafka:4.1.0 kafka
make_own prom/prometheus:v2.42.0 prometheus
