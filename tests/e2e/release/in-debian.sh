#!/usr/bin/env bash
# `in-debian.sh <release>` installs, upgrades and purges the packages. packages.sh runs it as root of a new Debian.
set -euxo pipefail
cd "$1"
export DEBIAN_FRONTEND=noninteractive
packages=(cybermesh cybermesh-agent) home=/var/lib/cybermesh/net/node-1
as_node() { runuser -u cybermesh -- "$@"; }
kept() { find /var/lib/cybermesh /etc/cybermesh -type f -exec sha256sum {} + -printf '%p %u %m\n' | sort | sha256sum; }
enabled() { find /etc/systemd/system -name 'cybermesh*'; }

sha256sum --check --strict SHA256SUMS
[ "$(wc -l <SHA256SUMS)" = 10 ]

: Install. The binaries run, and no unit is enabled.
apt-get install -y --no-install-recommends ./*.deb
[ -z "$(enabled)$(dpkg --verify "${packages[@]}")" ]
for name in "${packages[@]}"; do
    "$name" --version
    ls /usr/share/man/man?/"$name".?.gz /usr/share/zsh/vendor-completions/"_$name" /usr/share/fish/vendor_completions.d/"$name.fish"
    (. "/usr/share/bash-completion/completions/$name" && complete -p "$name")
done

: The book has its search, and each page that the binary names is at hand.
ls /usr/share/doc/cybermesh/book/{index.html,searchindex*.js} /usr/share/cybermesh/deploy/{kafka-rights.sh,prometheus/rules.yml,suricata/cybermesh.rules}
grep -aoE 'docs/(start|guides|concepts|operating|reference|spec)/[a-z-]+\.md' /usr/bin/cybermesh | sort -u | env -C /usr/share/doc/cybermesh xargs ls

: systemd finds no fault, and rates each service as confined.
findings=$(systemd-analyze verify cybermesh{,-agent,-gateway,-backup,-dlq,@gateway,@forward,@bridge,-audit,-list@drop}.service cybermesh-{audit,backup,dlq,list@drop}.timer 2>&1 || echo failed)
[ -z "$findings" ]
for unit in /usr/lib/systemd/system/cybermesh*.service; do systemd-analyze security --offline=true --threshold=30 "$unit" | tail -n 1; done
id cybermesh{,-backup,-dlq,-gateway,-forward,-bridge,-audit,-list,-host}
cybermesh-gateway --version

: The user of the node can make and open a home.
echo 'four words for nodes' | install -o cybermesh -m 600 /dev/stdin /etc/cybermesh/passphrase
echo 'four words for administrators' | install -o cybermesh -m 600 /dev/stdin /etc/cybermesh/admin
as_node cybermesh cluster init --dir "${home%/*}" --passphrase-file /etc/cybermesh/passphrase --admin-passphrase-file /etc/cybermesh/admin
systemctl enable cybermesh cybermesh@gateway cybermesh-agent
before=$(kept) units=$(enabled)

: Upgrade. Keys, settings and enabled units stay.
for name in "${packages[@]}"; do
    dpkg-deb --raw-extract "$name"_*.deb "/srv/$name"
    sed -i 's/^Version: .*/&+1/' "/srv/$name/DEBIAN/control"
    dpkg-deb -Znone --build "/srv/$name"
    apt-get install -y "/srv/$name.deb"
done
[ "$(kept) $(enabled)" = "$before $units" ]
as_node cybermesh node config --check --home "$home"

: Purge. The binaries and the units go. The keys stay, and the packages say so.
said=$(apt-get purge -y "${packages[@]}")
[[ $said = *'kept /var/lib/cybermesh,'* ]]
[ "$(kept)" = "$before" ]
[ -z "$(enabled)$(find /usr -name '*cybermesh*')" ]

: The archives work in /usr/local, with the same home.
for archive in *-linux.tar.gz; do tar -xf "$archive" -C /usr/local --strip-components=1; done
as_node /usr/local/bin/cybermesh node config --check --home "$home"
systemd-analyze verify cybermesh.service cybermesh-agent.service cybermesh-backup.service
