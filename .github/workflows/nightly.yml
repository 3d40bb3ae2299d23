# Runs `make nightly` in three parts, because GitHub ends a job after six hours.
name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: ["TARGETS=cluster", "TARGETS=kafka", "EXCEPT='cluster kafka'"]
    # The scenarios with a faulty network or a full disk create namespaces.
    container:
      image: debian:13
      options: --privileged --init
    steps:
      # The setup installs everything else. Without Go and Chromium, some scenarios would not run.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make golang-go chromium
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make nightly ${{ matrix.part }}
