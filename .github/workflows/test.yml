# NEVER RUN: this workflow has only passed actionlint. Remove this note after its first green run.
name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests compare with Debian 12's etcd, and mount file systems on loop devices.
    container: &container
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: scripts/test --full gate

  slices:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(scripts/testing/slices)" >>"$GITHUB_OUTPUT"

  slice:
    needs: slices
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: *container
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.slices.outputs.names) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: scripts/test --full "$SLICE"
        env:
          SLICE: ${{ matrix.name }}
