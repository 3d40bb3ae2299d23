#!/usr/bin/env bash
# `make reproducible` compiles the programs of a release once more, and compares the bytes. The second build has other
# folders for the sources, the crates, RocksDB and the products. PACKAGES=cybermesh-agent checks only the small program.
. "$(dirname "$0")/steps.sh"
begin reproducible release
read -ra packages <<<"${PACKAGES:-cybermesh cybermesh-agent}"
other=$(mktemp -d "$CYBERMESH_CACHE/reproducible.XXXXXX") || exit 1
trap 'rm -rf "$other"' EXIT

compile_elsewhere() (
    set -e
    cargo_home=${CARGO_HOME:-$HOME/.cargo}
    mkdir -p "$other"/{sources,cache,crates/registry}
    git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - .cargo | tar -x -C "$other/sources"
    ln -s "$cargo_home"/registry/{cache,index} "$other/crates/registry/"
    find "$cargo_home" -maxdepth 1 -name 'config*' -exec ln -s {} "$other/crates/" \;
    find "$CYBERMESH_CACHE" -maxdepth 1 -name 'rocksdb-*' -exec cp -r {} "$other/cache/" \;
    CARGO_HOME=$other/crates CYBERMESH_CACHE=$other/cache CYBERMESH_TARGET=$other/products \
        bash "$other/sources/scripts/compile.sh" "${packages[@]}"
)

step 'first build' bash scripts/compile.sh "${packages[@]}" || finish
step 'second build' compile_elsewhere || finish
for name in "${packages[@]}"; do
    # The folder of the logs keeps a program that differs.
    step "$name" cmp {"$CARGO_TARGET_DIR","$other/products"}"/dist/release/$name" || cp "$other/products/dist/release/$name" "$log_dir/"
done
finish
