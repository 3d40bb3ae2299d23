#!/usr/bin/env bash
# `build.sh <sources> <cache> <image>` compiles the program, and collects all files of the image in the folder <image>.
# The Dockerfile runs this script.
set -euo pipefail
sources=$1 image=$3
export CYBERMESH_CACHE=$2

# cargo judges freshness by file times, which say nothing after a change of clone. In this copy, exactly the files with
# a new content get a new time.
rsync --recursive --links --perms --checksum --delete "$sources/" "$CYBERMESH_CACHE/sources/"
cd "$CYBERMESH_CACHE/sources"
export CI=true
. scripts/env.sh
sh scripts/setup.sh program || { cat "$CYBERMESH_CACHE/setup.log"; exit 1; }
sh scripts/wasm.sh
cargo build --locked --release --package cybermesh --package cybermesh-agent --features cybermesh/aws
program=$CARGO_TARGET_DIR/release/cybermesh

mkdir -p "$image"/{etc,usr/lib,usr/share/doc/cybermesh}
install -D --strip "$program" "$image/usr/bin/cybermesh"
# Hosts copy the small agent out of the image. It needs only libraries that the program needs, too.
install --strip "$program-agent" "$image/usr/bin/"
# A library that the program names by its path keeps that path.
ldd "$program" | while read -r name _ library _; do
    case $name in
        /*) install -D "$name" "$image/$name" ;;
        linux-vdso*) ;;
        *) install "$library" "$image/usr/lib/" ;;
    esac
done
# The sinks of `cybermesh forward` and the issuers of tokens are verified with these certificates.
install -D -m 644 {,"$image"}/etc/ssl/certs/ca-certificates.crt
install -m 644 LICENSE "$image/usr/share/doc/cybermesh/"
python3 scripts/sbom.py "$program" --features aws >"$image/usr/share/doc/cybermesh/sbom.cdx.json"
echo 'node:x:65532:65532::/srv/node:' >"$image/etc/passwd"
install -d -m 1777 "$image/tmp"
# A new volume gets the owner of the folder on which it is first mounted.
install -d -o 65532 -g 65532 "$image"/srv/{node,bridge,cluster,cluster/{grafana,{node,bridge}-{1..4}}}
