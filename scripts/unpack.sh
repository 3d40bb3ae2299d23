#!/usr/bin/env bash
# `unpack.sh <set>` unpacks a set of Debian's packages into the cache, with the libraries that
# this machine lacks. An installation would start services, and CrowdSec would register with its vendor. The script
# prints the directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

case $1 in
    prometheus) packages=(prometheus) ;;
    containers) packages=(containerd runc containernetworking-plugins) ;;
    enforcers) packages=(crowdsec-firewall-bouncer nginx haproxy unbound) ;;
    detectors) packages=(suricata openssh-server openssh-client rsyslog rsyslog-kafka fail2ban crowdsec) ;;
    mail) packages=(postfix dovecot-core dovecot-imapd libsasl2-modules libsasl2-modules-db) ;;
    registry) packages=(docker-registry) ;;
    *) echo "unpack.sh: no set is named $1" >&2; exit 1 ;;
esac
tree=$CYBERMESH_CACHE/$1
if [ ! -d "$tree" ]; then
    mkdir -p "$CYBERMESH_CACHE"
    staging=$(mktemp -d "$tree.XXXXXX")
    trap 'rm -rf "$staging"' EXIT
    cd "$staging"
    apt=(apt-get -q)
    # Lists of our own need no root, and leave the machine's sources alone. The machine's lists may be old, or missing.
    mkdir -p lists/partial
    apt+=(-o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
    "${apt[@]}" update >&2 || echo 'unpack.sh: going on with the package lists that could be fetched' >&2
    # Newer systems have promtool in a package of its own.
    if [ "$1" = prometheus ] && "${apt[@]}" download --print-uris promtool >/dev/null 2>&1; then packages+=(promtool); fi
    # Debian 12 has Suricata only in its backports.
    if [ "$1" = detectors ] && ! "${apt[@]}" install -s suricata >/dev/null 2>&1; then
        release=$(. /etc/os-release && echo "$VERSION_CODENAME")
        # shellcheck disable=SC2016 # apt-get expands this
        mirror=$("${apt[@]}" indextargets --format '$(REPO_URI)' "Codename: $release" | sed -n 1p)
        echo "deb $mirror $release-backports main" >backports.list
        apt+=(-o "Dir::Etc::SourceList=$PWD/backports.list")
        [ ! -f /etc/apt/sources.list ] || cat /etc/apt/sources.list >>backports.list
        "${apt[@]}" update >&2
        packages+=("libhtp2/$release-backports")
    fi
    # apt-get only simulates here.
    libraries=$("${apt[@]}" install -s --no-install-recommends "${packages[@]}" | awk '$1 == "Inst" && $2 ~ /^lib/ { print $2 }')
    # shellcheck disable=SC2086 # a list of words
    "${apt[@]}" download "${packages[@]}" $libraries >&2
    for package in *.deb; do dpkg -x "$package" tree; done
    mv -T tree "$tree"
fi
echo "$tree"
