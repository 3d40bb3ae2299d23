#!/usr/bin/env bash
# `package.sh <binary>…` writes the archive and the Debian package of each binary to DIST, and then SHA256SUMS. The
# script takes the binaries from BINARIES, or else from deploy/release/compile.sh, and needs neither root nor a network.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/release/dist.sh
architecture=$(dpkg --print-architecture)
# Debian demands an address, and the sources cannot know their owner's.
maintainer=${MAINTAINER:-The CyberMesh maintainers <maintainers@cybermesh.example>}

collect() { # collect <binary> <prefix> <section of the manual> <unit>…
    local name=$1 section=$3 share=$2/share
    local completions=--completions man=(--man)
    [ "$name" = cybermesh ] || completions=completions man=(man --dir)
    stage_binary "$bin_dir/$name" "$2"
    (cd deploy && install -D -m 644 -t "$2/lib/systemd/system" "${@:4}")
    mkdir -p "$share"/{man,doc/"$name",bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
    "$2/bin/$name" "$completions" bash >"$share/bash-completion/completions/$name"
    "$2/bin/$name" "$completions" zsh >"$share/zsh/vendor-completions/_$name"
    "$2/bin/$name" "$completions" fish >"$share/fish/vendor_completions.d/$name.fish"
    "$2/bin/$name" "${man[@]}" "$share/man/$section" >/dev/null
    install -m 644 deploy/debian/copyright "$share/doc/$name/"
    install -m 644 CHANGELOG.md "$share/doc/$name/NEWS"
    gzip -9n "$share/man/$section"/* "$share/doc/$name/NEWS"
}

write_archive() { # write_archive <binary> <prefix>
    local top=$1-$version-$(uname -m)-linux
    cp -r "$2" "$scratch/$top"
    install -m 644 LICENSE "$scratch/$top/share/doc/$1/"
    # The archive belongs into /usr/local, where zsh has another directory.
    sed -i 's|=/usr/bin/|=/usr/local/bin/|' "$scratch/$top"/lib/systemd/system/*.service
    mv "$scratch/$top"/share/zsh/{vendor-completions,site-functions}
    "${tar[@]}" --owner=0 --group=0 -C "$scratch" "$top" | gzip -n "-$level" >"$dist/$top.tar.gz"
}

write_package() ( # write_package <binary> <root>
    sources=$PWD/deploy/debian
    cd "$2"
    printf '%s (%s) stable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- %s  %s\n' "$1" "$version" "$maintainer" \
        "$(date -uRd "@$SOURCE_DATE_EPOCH")" | gzip -9n >"usr/share/doc/$1/changelog.gz"
    [ "$1" != cybermesh ] || install -D -m 644 "$sources/lintian-overrides" "usr/share/lintian/overrides/$1"
    # dpkg-shlibdeps runs only beside a file debian/control, and warns about a library without a version.
    mkdir -p etc/cybermesh DEBIAN ../debian && touch ../debian/control
    libraries=$(cd .. && find "$2/usr" \( -path "*/bin/$1" -o -path '*/bin/cybermesh-gateway' -o -name '*.so' \) -exec dpkg-shlibdeps -O --warnings=0 {} +)
    {
        printf '%s\n' "Package: $1" "Version: $version" "Architecture: $architecture" "Maintainer: $maintainer" 'Section: net' \
            'Priority: optional' "Installed-Size: $(find usr -type f -printf '%s\n' | awk '{ kib += int($1 / 1024) + 1 } END { print kib }')"
        sed "s/^Depends:/& ${libraries#*=},/" "$sources/$1.control"
    } >DEBIAN/control
    find usr -type f | sort | xargs md5sum >DEBIAN/md5sums
    for script in postinst prerm postrm; do install "$sources/maintainer-script" "DEBIAN/$script"; done
    find . -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Zgzip "-z$level" --build . "$dist/$1_${version}_$architecture.deb"
)

for name in "$@"; do
    root=$scratch/$name
    case $name in
        cybermesh)
            collect "$name" "$root/usr" man1 cybermesh{,@,-audit,-backup,-dlq,-list@}.service cybermesh-{audit,backup,dlq,list@}.timer
            install -D -m 644 -t "$root/usr/share/cybermesh/lists" deploy/lists/*.env
            # The book names these files by their paths in the sources.
            for file in deploy/{prometheus/rules.yml,grafana/dashboards/*.json,forward/*,policies/*,suricata/*,aws/*}; do
                install -D -m 644 "$file" "$root/usr/share/cybermesh/$file"
            done
            install deploy/kafka-rights.sh "$root/usr/share/cybermesh/deploy/"
            python3 deploy/release/book.py "$root/usr/share/doc/cybermesh" >/dev/null
            install deploy/cybermesh-backup "$root/usr/bin/" ;;
        # The pages of `cybermesh agent` have the same names, so these have another section.
        cybermesh-agent)
            collect "$name" "$root/usr" man8 cybermesh-{agent,gateway}.service
            stage_binary "$bin_dir/cybermesh-gateway" "$root/usr" ;;
        *) echo "package.sh: a release has no binary $name, only cybermesh and cybermesh-agent" >&2; exit 2 ;;
    esac
    write_archive "$name" "$root/usr"
    write_package "$name" "$root"
done
cd "$dist"
released | sort | xargs sha256sum >SHA256SUMS
