#!/usr/bin/env bash
# `make up|down|logs|image` manages the cluster of deploy/compose.yaml. Homes, keys and the producer's key are in deploy/net.
#
# net.sh explains PROFILE and BINARIES. `make down ALL=1` also removes homes and volumes.
cd "$(dirname "$0")/.." || exit 1
. scripts/steps.sh
. scripts/net.sh

# Containers never run as root, even if root starts them.
owner=$(id -u):$(id -g)
[ "$owner" != 0:0 ] || owner=65532:65532
[ ! -e "$net/endpoints.json" ] || owner=$(stat -c %u:%g "$net")

if docker compose version >/dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi
compose() {
    CYBERMESH_USER=$owner "${compose[@]}" -p cybermesh -f "$deploy/compose.yaml" "$@"
}
need_docker() {
    docker info >/dev/null 2>&1 && command -v "${compose[0]}" >/dev/null && return
    echo "up: no container engine answers. Install Docker with its compose plugin, or run \`make up-local\`, which needs none." >&2
    exit 1
}

# Collects the program and its shared libraries for the image. A library that the program names by its path keeps that path.
# The sinks of `cybermesh forward` verify servers with this machine's CA certificates.
make_image() { # make_image [<options of cargo…>]
    local staging root name library roots=/etc/ssl/certs/ca-certificates.crt
    build_program "$@" || return 1
    staging=$(mktemp -d) && root=$staging/root
    mkdir -p "$root"/{usr/bin,usr/lib,usr/share/doc/cybermesh,srv/node,tmp,etc}
    install -s "$program" "$root/usr/bin/cybermesh"
    while read -r name _ library _; do
        case $name in
            /*) install -D "$name" "$root/$name" ;;
            *) [ ! -e "$library" ] || install "$library" "$root/usr/lib/" ;;
        esac
    done < <(ldd "$program")
    install -D -m 644 "$roots" "$root$roots" || return 1
    python3 scripts/sbom.py "$program" "$@" >"$root/usr/share/doc/cybermesh/sbom.cdx.json" || return 1
    echo 'node:x:65532:65532::/srv/node:' >"$root/etc/passwd"
    cp "$deploy/image/Dockerfile" "$staging"
    docker build -q -t cybermesh:latest "$staging" && rm -rf "$staging"
}

# The container's user must own the homes. The passphrase arrives as a secret.
for_containers() {
    sed -i 's|^passphrase_file = .*|passphrase_file = "/run/secrets/passphrase"|' "$net"/new/node-*/config.toml &&
        { [ "$(id -u)" != 0 ] || chown -R "$owner" "$net"; }
}

# Runs the image's health check in a container.
health() { compose exec -T "$1" /usr/bin/cybermesh health; }
log() { compose logs --no-color "$1"; }

case $1 in
    up)
        [ -n "${BINARIES:-}" ] || announce "${program#"$CARGO_TARGET_DIR"/}" 14
        begin up
        need_docker
        [ ! -d "$net/kafka" ] || { echo "up: deploy/net belongs to \`make up-local\`; remove it to start again" >&2; exit 1; }
        step image make_image || finish
        step 'images of others' bash scripts/images.sh || finish
        step chain begin_chain for_containers || finish
        step start compose up -d || finish
        step ready ready || finish
        say_how
        finish ;;
    image)
        begin image
        need_docker
        # An image for distribution has RocksDB compiled in. A separate target directory spares the next `make up` a
        # rebuild.
        if [ -z "${BINARIES:-}" ]; then
            mkdir -p "$CARGO_TARGET_DIR/image" && ln -sfn ../console "$CARGO_TARGET_DIR/image/console"
            export ROCKSDB_COMPILE=1 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/image
            program=$CARGO_TARGET_DIR/${profile/#dev/debug}/cybermesh
        fi
        step image make_image --features aws
        finish ;;
    down)
        need_docker
        compose down ${ALL:+--volumes}
        [ -z "${ALL:-}" ] || rm -rf "$net"
        ;;
    logs) need_docker; compose logs --tail 20 ;;
esac
