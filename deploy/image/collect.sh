#!/usr/bin/env bash
# `collect.sh <binaries> <image>` collects all files of the image in the directory <image>, for the
# Dockerfile and for `make release`. The system's files come from the packages of debian.sh, and
# none from this machine.
set -euo pipefail
. scripts/env.sh
. deploy/release/stage.sh
image=$2 packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
# The image's user owns none of these files, and must read them.
umask 022

# Notes that the image has files of a package. The bill of materials lists these packages.
note() {
    local owner
    install -D -m 644 "$packages/$1/DEBIAN/control" "$image/var/lib/dpkg/status.d/$1"
    # Licences such as the GPL must travel with the files. A package may link to those of another.
    owner=$(readlink "$packages/$1/usr/share/doc/$1") || owner=$1
    install -D -m 644 "$packages/$owner/usr/share/doc/$owner/copyright" "$image/usr/share/doc/$1/copyright"
}

add_library() { # add_library <name> <path in the image>
    local file package
    file=$(find "$packages" -path "*/lib/*-linux-gnu/$1" -print -quit)
    [ -n "$file" ] || { echo "collect.sh: add the package of $1 to the call of debian.sh" >&2; exit 1; }
    install -D "$file" "$image$2"
    package=${file#"$packages/"}
    note "${package%%/*}"
}

# Adds the libraries that a file needs, and theirs. `ldd` would find those of this machine.
add_libraries_of() {
    local names name
    names=$(patchelf --print-needed "$1")
    for name in $names; do
        [ -z "$(find "$image" -name "$name")" ] || continue
        add_library "$name" "/usr/lib/$name"
        add_libraries_of "$image/usr/lib/$name"
    done
}

# Under fakeroot, apt would take itself for root.
LD_PRELOAD='' bash deploy/image/debian.sh "$packages" \
    libssl3t64 libstdc++6 ca-certificates tzdata tzdata-legacy nftables >&2

mkdir -p "$image"/{etc/ssl/certs,usr/lib,usr/share/doc/cybermesh}
stage_binary "$1/cybermesh" "$image/usr"
stage_binary "$1/cybermesh-agent" "$image/usr"
# The agent runs nft.
install "$packages/nftables/usr/sbin/nft" "$image/usr/bin/"
note nftables

loader=$(patchelf --print-interpreter "$image/usr/bin/cybermesh")
add_library "${loader##*/}" "$loader"
for file in "$image"/usr/bin/* "$image"/usr/lib/cybermesh/*; do
    # A binary with RocksDB inside has no library of its own.
    [ ! -e "$file" ] || add_libraries_of "$file"
done

# These certificates verify the sinks of `cybermesh forward` and the issuers of tokens.
cat "$packages"/ca-certificates/usr/share/ca-certificates/mozilla/*.crt \
    >"$image/etc/ssl/certs/ca-certificates.crt"
note ca-certificates
# The gateway reads the local times of logs. The second package has names such as US/Eastern.
for package in tzdata tzdata-legacy; do
    rsync -a --exclude right --exclude posix --exclude localtime \
        "$packages/$package/usr/share/zoneinfo" "$image/usr/share/"
    note "$package"
done

install -m 644 LICENSE "$image/usr/share/doc/cybermesh/"
LD_PRELOAD='' python3 deploy/release/sbom.py "$image" --features aws \
    >"$image/usr/share/doc/cybermesh/sbom.cdx.json"
echo 'node:x:65532:65532::/srv/node:' >"$image/etc/passwd"
install -d -m 1777 "$image/tmp"
# A new volume gets the owner of the directory on which it is first mounted.
install -d -o 65532 -g 65532 "$image"/srv/{node,client,cluster,cluster/{grafana,agent,grpcurl,gateway,forward,console,{node,bridge}-{1..4}}}
