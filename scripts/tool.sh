#!/bin/sh
# `tool.sh <tool>` installs a tool into the cache, unless the PATH has one from another source. The tool comes
# prebuilt from conda-forge if micromamba, mamba or conda is installed, and is otherwise compiled.
set -eu
. "$(dirname "$0")/env.sh"
name=$1 package=$1 options= module=

case $name in
    actionlint) version=1.7.12 module=github.com/rhysd/actionlint/cmd/actionlint ;;
    cargo-deny) version=0.19.0 ;;
    cargo-llvm-cov) version=0.8.5 ;;
    # The updater would add an HTTP client and a TLS library to the build.
    cargo-nextest) version=0.9.132 options='--no-default-features --features default-no-update' ;;
    mdbook) version=0.5.2 options='--no-default-features --features search' ;;
    helm) version=4.2.0 package=kubernetes-helm module=helm.sh/helm/v4/cmd/helm ;;
    etcd) version=3.4.16 ;;
    coredns) version=1.8.4 ;;
    kube-apiserver | kube-controller-manager | kube-scheduler) version=1.34.3 package=kubernetes-server ;;
    kubelet | kube-proxy) version=1.34.3 package=kubernetes-node ;;
    kubectl) version=1.34.3 package=kubernetes-client ;;
    docker) version=29.5.2 package=docker-cli ;;
    docker-compose) version=5.5.1 ;;
    grpcurl) version=1.9.3 module=github.com/fullstorydev/grpcurl/cmd/grpcurl ;;
    *) echo "usage: tool.sh actionlint | cargo-deny | cargo-llvm-cov | cargo-nextest | mdbook | helm | etcd | kube-apiserver | kubectl | grpcurl | docker | docker-compose" >&2; exit 2 ;;
esac
prefix=$CYBERMESH_CACHE/tools/$name-$version link=$CYBERMESH_CACHE/tools/bin/$name

case $(command -v "$name" || true) in
    '') ;;
    "$link") [ "$(readlink "$link")" != "$prefix/bin/$name" ] || exit 0 ;;
    *) exit 0 ;;
esac

download() {
    client=$(command -v micromamba || command -v mamba || command -v conda) || return
    "$client" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package=$version"
}

compile() {
    case $name in coredns | docker* | etcd | kube*) echo "$name comes only prebuilt; put micromamba on the PATH"; return 1 ;; esac
    echo "compiling $name: some minutes, once; with micromamba on the PATH, it would come prebuilt"
    if [ -n "$module" ]; then
        GOBIN=$prefix/bin go install "$module@v$version"
        return
    fi
    # A debug build compiles three times faster, and is fast enough.
    # shellcheck disable=SC2086 # a list of words
    env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false cargo install "$name" --debug --locked --version "$version" --root "$prefix" $options
}

echo "installing $name $version into $prefix"
rm -rf "$prefix"
download || compile
mkdir -p "${link%/*}"
ln -sf "$prefix/bin/$name" "$link"
