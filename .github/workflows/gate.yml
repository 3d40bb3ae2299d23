# Every change must pass the gate. `make gate` gives the same result on your machine.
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
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # Debian has Chromium and Node.js 20 as packages. The scenarios on a faulty network create namespaces.
    container:
      image: debian:13
      options: --privileged --init
    steps:
      # Without Go, the tests of the Go kit would not run. Go fetches the version that go.mod names.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make golang-go
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make gate
