#!/usr/bin/env bash
# Unpacks Prometheus and promtool from Debian's package into the cache, without installing a service.
# The script prints the folder.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

tree=$CYBERMESH_CACHE/prometheus
if [ ! -d "$tree" ]; then
    mkdir -p "$CYBERMESH_CACHE"
    staging=$(mktemp -d "$CYBERMESH_CACHE/prometheus.XXXXXX")
    trap 'rm -rf "$staging"' EXIT
    (cd "$staging" && apt-get download -q prometheus && dpkg -x prometheus_*.deb tree) >&2
    mv -T "$staging/tree" "$tree"
fi
echo "$tree"
