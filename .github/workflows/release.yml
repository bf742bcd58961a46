# NEVER RUN: this workflow has only passed actionlint. Remove this note after its first green run.
#
# scripts/release has tested and tagged the commit. This builds the packages again where their provenance can be
# attested, and tests those very files.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    permissions:
      contents: read
      id-token: write
      attestations: write
      artifact-metadata: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: scripts/release "${GITHUB_REF_NAME#v}" advisories packages packaged image
        shell: bash
      # This needs a public repository, or GitHub Enterprise Cloud.
      - uses: actions/attest@v4
        with:
          subject-checksums: target/packages/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: quorate-${{ github.ref_name }}
          path: target/packages
          if-no-files-found: error
