#!/usr/bin/env bash
# `engine.sh [<command…>]` runs follow.sh, or another command, under a real Docker engine, with the image of the
# binaries in BINARIES. `engine.sh fetch` only downloads what a private engine needs.
#
# The machine's own engine is used if it can pull the images. Otherwise Debian's engine starts in private namespaces,
# with stand-ins for those images, and the output names them.
set -euo pipefail
self=$(realpath "$0")
cd "${self%/*}/../../.."
. scripts/env.sh
. tests/e2e/cgroups.sh
. tests/e2e/compose/stand-ins.sh
trees=$CYBERMESH_CACHE/engine

# Unpacks packages of Debian 13 into one root file system, with busybox for the usual commands.
unpack() { # unpack <name> <package…>
    local staging tree package applet
    [ ! -d "$trees/$1" ] || return 0
    mkdir -p "$trees"
    staging=$(mktemp -d "$trees/staging.XXXXXX") tree=$staging/tree
    mkdir -p "$staging/packages" "$tree"/{etc,proc,root,run,sys,dev,usr/{bin,sbin,lib,lib64},var}
    bash deploy/image/debian.sh "$staging/packages" busybox "${@:2}"
    for package in "$staging"/packages/*; do cp -alf "$package/." "$tree"; done
    for package in bin sbin lib lib64; do ln -sfn "usr/$package" "$tree/$package"; done
    install -d -m 1777 "$tree/tmp"
    for applet in $(chroot "$tree" /usr/bin/busybox --list); do
        [ -e "$tree/usr/bin/$applet" ] || [ -e "$tree/usr/sbin/$applet" ] || ln -sf busybox "$tree/usr/bin/$applet"
    done
    # The engine must not load modules into the machine's kernel.
    rm -f "$tree"/usr/{bin,sbin}/{modprobe,insmod}
    chmod 755 "$tree"
    mv "$tree" "$trees/$1"
    rm -rf "$staging"
}

fetch() {
    unpack docker docker.io containerd runc iptables
    unpack busybox
    unpack java bash openjdk-21-jre-headless
}

load_own_image() {
    bash deploy/image/collect.sh "$BINARIES" "$scratch/image"
    tar -C "$scratch/image" --numeric-owner -cf "$scratch/layer.tar" .
    SOURCE_DATE_EPOCH=1 python3 deploy/image/archive.py "$scratch/layer.tar" "$CYBERMESH_IMAGE" \
        "$(dpkg --print-architecture)" 0 >"$scratch/image.tar"
    echo "$CYBERMESH_IMAGE has the tested binaries; the Dockerfile's compile has not run"
}

# Runs the engine in a root file system of its own. It sees only the clone and its socket.
run_daemon() {
    local root=$scratch/root kind name
    mount --make-rprivate /
    mkdir -p "$root"/{old,var/lib/docker} "$root$scratch"/{clone,socket}
    mount --bind "$root" "$root"
    mount -t proc none "$root/proc"
    mount -t sysfs none "$root/sys"
    mount --rbind /dev "$root/dev"
    mount -t tmpfs none "$root/run"
    for name in clone socket; do mount --bind "$scratch/$name" "$root$scratch/$name"; done
    ln -sfn ../run "$root/var/run"

    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mount -t cgroup2 none "$root/sys/fs/cgroup"
    else
        mount -t tmpfs none "$root/sys/fs/cgroup"
        for kind in $(cut -d : -f 2 /proc/self/cgroup); do
            mkdir "$root/sys/fs/cgroup/${kind#name=}"
            mount -t cgroup -o "${kind/name=/none,name=}" none "$root/sys/fs/cgroup/${kind#name=}"
        done
    fi
    # These settings have no namespace. The engine finds its values in plain files, and changes nothing.
    for name in root_maxkeys=1000000 root_maxbytes=25000000; do
        echo "${name#*=}" >"$root/run/${name%=*}"
        mount --bind "$root/run/${name%=*}" "$root/proc/sys/kernel/keys/${name%=*}"
    done

    for name in {iptables,ip6tables}{,-save,-restore}; do ln -sf xtables-nft-multi "$root/usr/sbin/$name"; done
    echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
    echo 'root:x:0:' >"$root/etc/group"
    echo 'nameserver 127.0.0.1' >"$root/etc/resolv.conf"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"

    cd "$root"
    pivot_root . old
    PATH=/usr/sbin:/usr/bin
    cd /
    umount -l /old
    mount --make-rshared /
    exec env -i PATH=$PATH dockerd --host "$DOCKER_HOST"
}

# The first process of the private namespaces. All containers end with it.
run_inside() {
    hostname laptop
    ip link set lo up
    # The engine wants a default route, which leads nowhere.
    ip link add name uplink up type bridge
    ip address add 192.168.77.2/24 dev uplink
    ip route add default via 192.168.77.1

    unshare --mount bash "$self" daemon >"$scratch/dockerd.log" 2>&1 &
    until docker info >/dev/null 2>&1; do
        kill -0 $! 2>/dev/null || { tail -n 20 "$scratch/dockerd.log"; return 1; }
        sleep 0.2
    done
    echo "Docker $(docker version --format '{{.Server.Version}}') runs in private namespaces"
    docker load --quiet <"$scratch/image.tar"
    import_stand_ins
    cd "$scratch/clone"
    OWN_FIREWALL=1 "$@"
}

case ${1:-} in
    fetch) fetch; exit ;;
    daemon) run_daemon ;;
    inside) run_inside "${@:2}"; exit ;;
esac
[ $# != 0 ] || set -- bash "$PWD/tests/e2e/compose/follow.sh"

scratch=$(mktemp -d)
trap 'remove_cgroups; rm -rf "$scratch"' EXIT
# With another name, the test leaves the volumes and the image of the developer's own cluster alone.
export scratch COMPOSE_PROJECT_NAME=cybermesh-test CYBERMESH_IMAGE=cybermesh:test
mkdir "$scratch"/{clone,socket}
cp -r compose.yaml deploy proto "$scratch/clone"
load_own_image

if docker info >/dev/null 2>&1 && docker compose --profile '*' pull --quiet; then
    echo "this machine's Docker has pulled all images"
    docker load --quiet <"$scratch/image.tar"
    cd "$scratch/clone"
    "$@"
    exit
fi

fetch
cp -a "$trees/docker" "$scratch/root"
export DOCKER_HOST=unix://$scratch/socket/docker.sock DOCKER_CONFIG=$scratch/client
unset DOCKER_CONTEXT
mkdir -p "$DOCKER_CONFIG/cli-plugins"
ln -s "$(command -v docker-compose)" "$DOCKER_CONFIG/cli-plugins/"
make_cgroups
(
    enter_cgroups
    exec unshare --mount --net --pid --ipc --uts --cgroup --fork --kill-child --mount-proc bash "$self" inside "$@"
)
