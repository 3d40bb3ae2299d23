#!/usr/bin/env bash
# Unpacks Debian's CrowdSec bouncer, nginx, HAProxy and Unbound into the cache, with the libraries that this machine
# lacks. An installation would start services, and CrowdSec would register with its vendor. The script prints the folder.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

programs=(crowdsec-firewall-bouncer nginx haproxy unbound)
tree=$CYBERMESH_CACHE/enforcers
if [ ! -d "$tree" ]; then
    mkdir -p "$CYBERMESH_CACHE"
    staging=$(mktemp -d "$CYBERMESH_CACHE/enforcers.XXXXXX")
    trap 'rm -rf "$staging"' EXIT
    # apt-get only simulates here.
    libraries=$(apt-get install -s --no-install-recommends "${programs[@]}" | awk '$1 == "Inst" && $2 ~ /^lib/ { print $2 }')
    # shellcheck disable=SC2086 # a list of words
    (cd "$staging" && apt-get download -q "${programs[@]}" $libraries && for package in *.deb; do dpkg -x "$package" tree; done) >&2
    mv -T "$staging/tree" "$tree"
fi
echo "$tree"
