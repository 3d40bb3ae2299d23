# Every change must pass the gate. `.ci/run` gives the same result on your machine.
name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 120
    # Debian has Chromium and Node.js 20 as packages. The scenarios on a faulty network create namespaces.
    container:
      image: debian:13
      options: --privileged --init
    steps:
      # The witnesses and the model guide's producer need Go. Go fetches the version that go.mod names.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make golang-go zstd
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The cache keeps the times of the copied sources, so only changed crates are compiled.
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cache/cybermesh
            ~/.cargo/registry
          key: gate-${{ matrix.machine }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-${{ github.sha }}
          restore-keys: gate-${{ matrix.machine }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-
      - run: .ci/run
        env:
          CARGO_INCREMENTAL: 0
      # A newer version is no fault of a change, so the step only reports it, in the summary of the run.
      - name: outdated crates
        continue-on-error: true
        shell: bash
        run: |
          . scripts/env.sh
          cargo update --dry-run --verbose 2>&1 | sed 's/^/    /' | tee -a "$GITHUB_STEP_SUMMARY"
