# Publishes a release for a tag such as v0.1.0. A run that you start by hand only builds and tests.
# docs/internals/releases.md has the steps, and tests/e2e/release/publish.sh runs the same scripts.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

# If you push a tag again, the earlier run must not publish its commit under that tag.
concurrency:
  group: release-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

# The repository's variable MAINTAINER, such as `Ann <ann@example.com>`, goes into the Debian packages.
env:
  MAINTAINER: ${{ vars.MAINTAINER }}

defaults:
  run:
    shell: bash

jobs:
  # The tests install many tools that no lock file pins, so they never share a job with a build.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The test of the packages needs mounts.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: bash deploy/release/check-tag.sh "$TAG"
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      # Debian 12 has Node.js 18, and the check of the format needs 20.
      - uses: actions/setup-node@v6
        with:
          node-version: 20
          package-manager-cache: false
      # With micromamba, Helm and the other tools come prebuilt.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update
      - run: make check ADVISORIES=required
      - run: make test FULL=1 ONLY='deploy::.*(packages|reproducible)'

  # The builds run the build scripts of dependencies, so they have no right to publish or sign.
  # Other workflows write the cache, so a release must not read it.
  x86-64:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # Binaries built on Debian 12 also run on later systems.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update
      - run: make release IMAGE="ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: actions/upload-artifact@v7
        with:
          name: x86-64
          path: dist

  # No other job waits for those of Arm, so neither a failure nor a missing runner can hold the release back.
  # They compile the binaries twice and the jobs above three times, so their files should be ready first.
  arm-test:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update
      - run: make test FULL=1 ONLY='deploy::.*packages'

  arm:
    needs: arm-test
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update
      - run: make release IMAGE="ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: actions/upload-artifact@v7
        with:
          name: arm
          path: dist

  # This job compiles nothing and installs nothing. The runner has skopeo, helm and gh.
  publish:
    if: github.event_name == 'push'
    needs: x86-64
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      # `gh release view` would not tell a missing release from a failed request.
      - name: Refuse to replace the image of a published release
        run: |
          released=$(gh release list --limit 1000 --json tagName --jq '.[].tagName')
          if grep -qFx "$GITHUB_REF_NAME" <<<"$released"; then
              echo "::error::$GITHUB_REF_NAME has a release or a draft; see docs/internals/releases.md"
              exit 1
          fi
      - uses: actions/download-artifact@v8
        with:
          name: x86-64
          path: dist
      - uses: actions/download-artifact@v8
        continue-on-error: true
        with:
          name: arm
          path: dist-arm
      - run: bash deploy/release/merge.sh dist dist-arm
      # GitHub signs for a private repository only under its plan for enterprises.
      - name: Sign the provenance of the files
        if: ${{ !github.event.repository.private }}
        uses: actions/attest@v4
        with:
          subject-path: dist/*
      - name: Push the image and the chart
        id: image
        run: bash deploy/release/push.sh dist "$GITHUB_ACTOR" <<<"$GH_TOKEN" >>"$GITHUB_OUTPUT"
      - name: Sign the provenance of the image
        if: ${{ !github.event.repository.private }}
        uses: actions/attest@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
      # The release's page comes last, so it never names an image that is missing.
      - name: Publish the files
        run: |
          bash deploy/release/notes.sh dist "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md \
              --title "CyberMesh ${GITHUB_REF_NAME#v}" dist/*

  # A protected branch refuses this job's commit. The release is complete without it.
  compose:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          ref: ${{ github.event.repository.default_branch }}
      - run: |
          git config user.name 'github-actions[bot]'
          git config user.email '41898282+github-actions[bot]@users.noreply.github.com'
          IMAGE=ghcr.io/${GITHUB_REPOSITORY,,} bash deploy/release/commit-env.sh
