#!/usr/bin/env bash
# `make packages` makes a release in a temporary folder, and tests its files. BINARIES names prebuilt programs.
. "$(dirname "$0")/steps.sh"
begin packages packages
export DIST=$log_dir/dist
. scripts/dist.sh
trap 'rm -rf "$scratch" "$dist"' EXIT

# skopeo reads the archive as a container engine does. The programs then run with nothing but the image's files.
run_image() (
    set -e
    skopeo --insecure-policy copy --quiet "docker-archive:$(echo "$dist"/*-image.tar)" "dir:$scratch/copy"
    mkdir -p "$scratch/image/proc"
    tar -xf "$scratch/copy/$(ls -S "$scratch/copy" | head -n 1)" -C "$scratch/image"
    for name in cybermesh cybermesh-agent nft; do
        LD_LIBRARY_PATH=/usr/lib unshare --pid --fork --mount-proc --root "$scratch/image" --setuid 65532 "/usr/bin/$name" --version
    done
)

in_debian() {
    local release mirror
    release=$(. /etc/os-release && echo "$VERSION_CODENAME")
    # shellcheck disable=SC2016 # apt-get expands this
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" | sed -n 1p)
    # shellcheck disable=SC2016 # mmdebstrap passes the folder
    unshare --mount mmdebstrap --variant=apt --include=systemd --dpkgopt=force-unsafe-io --customize-hook="copy-in '$dist' tests/packages.sh /srv" \
        --customize-hook='chroot "$1" env -i PATH=/usr/sbin:/usr/bin bash /srv/packages.sh /srv/dist' "$release" /dev/null ${mirror:+"$mirror"}
}

step release bash scripts/release.sh || finish
step lintian lintian --fail-on error --tag-display-limit 3 "$dist"/*.deb
if unshare --mount true 2>/dev/null; then
    step image run_image
    step chroot in_debian
else
    not_run 'image and chroot' 'they need root, with the right to mount'
fi
finish
