# Runs the commands of docs/start/compose.md with a real engine and the real images.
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
      - run: sudo apt-get update && sudo apt-get install -y kcat && sh scripts/tool.sh grpcurl
      - run: python3 tests/e2e/compose/page.py docs/start/compose.md >"$RUNNER_TEMP/page"
      - run: PATH=$HOME/.cache/cybermesh/tools/bin:$PATH bash -ex -o pipefail "$RUNNER_TEMP/page"
      - name: A second `up` recreates nothing
        run: |
          docker compose up --wait
          before=$(docker compose ps --quiet | sort)
          docker compose up --wait
          [ "$(docker compose ps --quiet | sort)" = "$before" ]
      - if: failure()
        run: docker compose logs --tail 100
