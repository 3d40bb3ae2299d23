#!/usr/bin/env bash
# Makes a release of the binaries in BINARIES, and runs the scripts with which the workflow
# publishes it. The registry is a real one, with TLS and a password, in a network of its own.
#
# This machine has no binaries for a second architecture, so that image has only a small file.
set -euo pipefail
export DIST=$LOGS/published IMAGE=localhost:5000/acme/cybermesh
. deploy/release/dist.sh

fail() { echo "FAILED: $1" >&2; exit 1; }
expect() { [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"; }

refuses() { # refuses <words of the message> <command…>
    local said
    if said=$("${@:2}" 2>&1); then fail "this command has succeeded: ${*:2}"; fi
    [[ $said = *"$1"* ]] || fail "'$1' is not in: $said"
}

start_registry() {
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost \
        -addext subjectAltName=DNS:localhost -keyout "$scratch/key" -out "$scratch/certificate"
    export SSL_CERT_FILE=$scratch/certificate
    # shellcheck disable=SC2016 # bcrypt of "secret"
    echo 'owner:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW' >"$scratch/users"
    cat >"$scratch/registry.yml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: $scratch/blobs}}
auth: {htpasswd: {realm: test, path: $scratch/users}}
http: {addr: "localhost:5000", tls: {certificate: $scratch/certificate, key: $scratch/key}}
END
    ip link set lo up
    # Version 3 would try to send traces.
    OTEL_TRACES_EXPORTER=none "$(bash scripts/unpack.sh registry)/usr/bin/docker-registry" \
        serve "$scratch/registry.yml" &>"$LOGS/registry.log" &
    curl --silent --output /dev/null --cacert "$SSL_CERT_FILE" --noproxy localhost \
        --retry 60 --retry-delay 1 --retry-connrefused https://localhost:5000/

    export REGISTRY_AUTH_FILE=$scratch/reader.json HELM_REGISTRY_CONFIG=$scratch/reader.json
}

# Writes what a build on Arm would leave, and a package that it has no business to build.
write_arm_build() (
    mkdir "$scratch/arm" && cd "$scratch/arm"
    for file in cybermesh{,-agent}{"_${version}_arm64.deb","-$version-aarch64-linux.tar.gz"} \
        "cybermesh-$version-aarch64.cdx.json" verify.html cybermesh_9.0.0_amd64.deb; do
        echo 'from Arm' >"$file"
    done
    "${tar[@]}" --file ../layer.tar verify.html
    python3 "$OLDPWD/deploy/image/archive.py" ../layer.tar "$image" arm64 1 \
        >"cybermesh-$version-aarch64-image.tar"
    released | xargs sha256sum >SHA256SUMS
)

merge() { bash deploy/release/merge.sh "$dist" "$1"; }
push() { bash deploy/release/push.sh "$dist" owner <<<"$1"; }
notes() { bash deploy/release/notes.sh "$dist" https://git.example/acme; }
as_reader() { skopeo login --username owner --password secret localhost:5000; }

# Pulls the image as a machine of that architecture does, and compares it with the archive.
expect_pull() { # expect_pull <architecture> <uname -m>
    local file pulled=$scratch/pulled
    skopeo --override-arch "$1" copy --quiet "docker://$image" "dir:$pulled" || return
    for file in config.json layer.tar.gz; do
        tar -xOf "$dist/cybermesh-$version-$2-image.tar" "$file" >"$scratch/$file"
    done
    cmp "$scratch/config.json" "$pulled/$(jq -r '.config.digest[7:]' "$pulled/manifest.json")"
    cmp "$scratch/layer.tar.gz" "$pulled/$(jq -r '.layers[0].digest[7:]' "$pulled/manifest.json")"
}

# The changed file would send compose to another registry.
build_cannot_choose_the_registry() {
    cp -r "$dist" "$scratch/changed"
    sed -i 's/localhost/127.0.0.1/' "$scratch/changed/compose.env"
    refuses "was not built for $image" bash deploy/release/push.sh "$scratch/changed" owner <<<secret
}

missing_or_damaged_arm_build_is_left_out() {
    local before directory
    before=$(cd "$dist" && sha256sum -- *)
    cp -r "$scratch/arm" "$scratch/damaged"
    echo >>"$scratch/damaged/cybermesh_${version}_arm64.deb"
    cp -r "$scratch/arm" "$scratch/partial"
    rm "$scratch/partial/cybermesh-agent_${version}_arm64.deb"

    for directory in missing damaged partial; do
        merge "$scratch/$directory" | grep '^::warning::' || fail "no warning of a $directory build"
        expect "files after a $directory build" "$(cd "$dist" && sha256sum -- *)" "$before"
    done
}

release_without_arm_is_published() {
    refuses 'invalid username/password' push wrong
    push secret 2>&1 | tee "$scratch/said"
    grep -qF "::warning::$image is private" "$scratch/said" || fail 'no warning of a private image'

    as_reader
    expect_pull amd64 x86_64
    refuses 'no image found' expect_pull arm64 aarch64
    notes | grep -F "\`$image\`, for x86_64."
}

both_architectures_share_one_tag() {
    local said stored
    merge "$scratch/arm"
    (cd "$dist" && sha256sum --check --strict SHA256SUMS)
    expect 'lines of SHA256SUMS' "$(wc -l <"$dist/SHA256SUMS")" 16
    expect 'files of the release' "$(find "$dist" -type f | wc -l)" 17

    said=$(push secret)
    stored=$(skopeo inspect --raw "docker://$image" | sha256sum)
    expect 'subject of the provenance' "$said" "name=$IMAGE"$'\n'"digest=sha256:${stored%% *}"
    expect_pull amd64 x86_64
    expect_pull arm64 aarch64

    notes >"$scratch/notes"
    grep -F "\`$image\`, for aarch64 and x86_64." "$scratch/notes"
    grep -m 1 -oF "](https://git.example/acme/blob/v$version/docs/" "$scratch/notes"
}

chart_names_the_published_image() {
    local chart=cybermesh-$version.tgz
    helm pull "oci://$IMAGE/charts/cybermesh" --version "$version" --destination "$scratch"
    cmp {"$scratch","$dist"}/"$chart"
    helm template mesh "$scratch/$chart" --set "genesis=$(printf 'a%.0s' {1..64})" >"$scratch/pods"
    grep -m 1 -F "image: \"$image\"" "$scratch/pods"
}

clone_gets_the_image_of_its_own_version() (
    export GIT_{AUTHOR,COMMITTER}_{NAME,EMAIL}=owner GIT_CONFIG_GLOBAL=/dev/null
    git init --quiet --bare "$scratch/origin"
    git clone --quiet "$scratch/origin" "$scratch/branch"
    cp -r --parents .gitignore Cargo.toml CHANGELOG.md deploy/{helm,release} \
        ingest/sdk/pyproject.toml tests/conformance/fixtures/releases "$scratch/branch"
    cd "$scratch/branch"
    git add . && git commit --quiet --message sources

    # `git pull` would silently replace a user's own file, if git ignored it.
    ! git check-ignore .env || { echo 'git must not ignore .env'; return 1; }

    # The second call is that of a later release, which leaves the file alone.
    bash deploy/release/commit-env.sh
    IMAGE=another bash deploy/release/commit-env.sh
    git clone --quiet "$scratch/origin" "$scratch/user"
    cd "$scratch/user"
    expect .env "$(xargs <.env)" "CYBERMESH_IMAGE=$image CYBERMESH_PULL=missing"

    # Between two releases, the changelog and the stored chain may lag behind the version.
    echo "## $version" >>CHANGELOG.md
    touch "tests/conformance/fixtures/releases/$version.txt"
    bash deploy/release/check-tag.sh "v$version"
    for file in Cargo.toml pyproject.toml Chart.yaml CHANGELOG.md 99.0.0.txt .env; do
        refuses "$file" bash deploy/release/check-tag.sh v99.0.0
    done
    refuses 'must have the form' bash deploy/release/check-tag.sh "$version"
)

# The wheel's build needs the real network. The registry ends with the namespace of its process.
if [ "${1:-}" != isolated ]; then
    trap 'rm -rf "$scratch" "$dist"' EXIT
    bash deploy/release/release.sh
    unshare --map-root-user --net --pid --fork --kill-child bash "$0" isolated
    exit
fi

start_registry
write_arm_build
build_cannot_choose_the_registry
missing_or_damaged_arm_build_is_left_out
release_without_arm_is_published
both_architectures_share_one_tag
chart_names_the_published_image
clone_gets_the_image_of_its_own_version
