#!/usr/bin/env bash
# Provides the third-party images that deploy/compose.yaml names. If no image registry is reachable, the script builds
# substitutes from Debian's packages and the official artifacts. That build needs root and debootstrap.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

have() { docker image inspect "$1" >/dev/null 2>&1 || timeout 300 docker pull -q "$1" 2>/dev/null; }

prometheus() {
    local place
    place=$(mktemp -d)
    cp -r "$(bash scripts/prometheus.sh)" "$place/tree"
    mkdir -p "$place"/tree/{prometheus,tmp,etc/prometheus}
    ldd "$place/tree/usr/bin/prometheus" | grep -o '/[^ ]*' | while read -r library; do
        install -D "$library" "$place/tree/$library"
    done
    tar -C "$place/tree" --exclude usr/share/doc -c . |
        docker import --change 'ENTRYPOINT ["/usr/bin/prometheus"]' --change 'WORKDIR /prometheus' - "$1" >/dev/null
    rm -rf "$place"
}

kafka() {
    local place jars
    place=$(mktemp -d)
    jars=$(KAFKA_VERSION=${1##*:} bash scripts/kafka.sh fetch)
    command -v debootstrap >/dev/null || apt-get install -y -q debootstrap >/dev/null
    debootstrap --variant=minbase --include=openjdk-17-jre-headless,ca-certificates-java bookworm "$place/tree" >"$place/log" ||
        { tail -n 5 "$place/log"; return 1; }
    mkdir -p "$place/tree/opt/kafka/libs" "$place/tree/var/lib/kafka/data"
    cp "$jars"/*.jar "$place/tree/opt/kafka/libs/"
    install -m 755 deploy/image/kafka "$place/tree/usr/bin/kafka"
    rm -rf "$place"/tree/var/cache/apt "$place"/tree/usr/share/{doc,man,locale}
    tar -C "$place/tree" -c . | docker import --change 'ENTRYPOINT ["/usr/bin/kafka"]' - "$1" >/dev/null
    rm -rf "$place"
}

make_own() {
    have "$1" && return
    echo "images: $1 could not be pulled; building a substitute from Debian's packages"
    "$2" "$1"
}

make_own apache/kafka:4.1.0 kafka
make_own prom/prometheus:v2.42.0 prometheus
