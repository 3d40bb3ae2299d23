# Follows the README and docs/start/compose.md with the real images, and with the image that the Dockerfile builds.
name: containers

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  guide:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # After the first release, .env names the published image. This job tests the commit's own.
    env:
      CYBERMESH_IMAGE: cybermesh:latest
      CYBERMESH_PULL: never
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y kcat protobuf-compiler libprotobuf-dev && sh scripts/tool.sh grpcurl
      - run: PATH=$HOME/.cache/cybermesh/tools/bin:$PATH bash tests/e2e/compose/follow.sh
