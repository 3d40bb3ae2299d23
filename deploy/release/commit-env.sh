#!/usr/bin/env bash
# `IMAGE=<name> commit-env.sh` commits a file .env with that image to the clone's branch, and pushes
# it. Compose reads .env by itself, so every clone then pulls the release's image.
#
# Only the first release does this, because the sources cannot know their registry before. Later,
# the version in .env rises with the other ones, and check-tag.sh checks it.
set -euo pipefail
: "${IMAGE:?must name the published image}"
cd "$(dirname "$0")/../.."
. deploy/release/names.sh

if git cat-file -e HEAD:.env 2>/dev/null; then
    echo 'the branch has its .env already'
    exit 0
fi

compose_env >.env
git add .env
git commit --message 'Let compose pull the published image' \
    --message 'Compose now builds the image only if it cannot pull it.' -- .env
git push origin HEAD
