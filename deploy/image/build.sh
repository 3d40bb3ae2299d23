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
sh scripts/setup.sh install || { cat "$CYBERMESH_CACHE/setup.log"; exit 1; }
bash scripts/compile.sh
bash deploy/image/collect.sh "$CARGO_TARGET_DIR/dist/release" "$image"
