#!/usr/bin/env bash
# `make release` writes the files of a release to DIST (dist). docs/internals/releases.md lists them.
# BINARIES names a directory with prebuilt binaries. IMAGE (cybermesh) is the name under which the image will be
# published.
. "$(dirname "$0")/../../scripts/steps.sh"
[ -n "${BINARIES:-}" ] || announce dist/release/cybermesh 25
begin release release wasm helm
. deploy/release/dist.sh

write_image() {
    # Some directories of the image belong to its user, and only root could make them so.
    fakeroot bash -c 'bash deploy/image/collect.sh "$1" "$2" && "${@:3}" -C "$2" .' - "$bin_dir" "$scratch/image" "${tar[@]}" >"$scratch/layer.tar" &&
        python3 deploy/image/archive.py "$scratch/layer.tar" "$image" "$(dpkg --print-architecture)" "$level" >"$dist/cybermesh-$version-$(uname -m)-image.tar" &&
        cp "$scratch/image/usr/share/doc/cybermesh/sbom.cdx.json" "$dist/cybermesh-$version-$(uname -m).cdx.json" &&
        compose_env >"$dist/compose.env"
}

write_wheel() {
    python3 -m pip wheel --quiet --no-deps --wheel-dir "$scratch" ingest/sdk || return
    cp "$scratch/cybermesh-$version-py3-none-any.whl" "$dist/" || { echo "give ingest/sdk/pyproject.toml the version $version"; return 1; }
}

# The packaged chart differs from the sources in one value: it names the image of this release.
write_chart() {
    local chart=$scratch/chart
    cp -r deploy/helm/cybermesh "$chart" || return
    sed -i "s|^image: .*|image: \"$image\"|" "$chart/values.yaml" || return
    find "$chart" -exec touch -d "@$SOURCE_DATE_EPOCH" {} + || return
    helm package "$chart" --version "$version" --app-version "$version" --destination "$dist"
}

(cd "$dist" && released | xargs rm -f SHA256SUMS)
[ -n "${BINARIES:-}" ] || step binaries bash deploy/release/compile.sh || finish
step image write_image || finish
step verify.html "$scratch/image/usr/bin/cybermesh" proof save --page --out "$dist/verify.html" || finish
step wheel write_wheel || finish
step chart write_chart || finish
# SHA256SUMS comes last, so only a complete release has it.
step packages bash deploy/release/package.sh cybermesh cybermesh-agent || finish
finish "version $version in $dist"
