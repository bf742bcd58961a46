# NEVER RUN: this workflow has only passed actionlint. Remove this note after its first green run.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # A waiting run is replaced by the next of its group, and each push has slices of its own.
  group: test-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests compare with Debian 12's etcd, and mount file systems on loop devices.
    container: &container
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v7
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
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      # A scheduled or manual run has no base, and so runs all slices.
      - id: list
        run: |
          names=$(scripts/testing/slices "$BASE")
          echo "names=$names" >>"$GITHUB_OUTPUT"
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}

  slice:
    needs: slices
    if: needs.slices.outputs.names != '[]'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: *container
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.slices.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: scripts/test --full "$SLICE"
        env:
          SLICE: ${{ matrix.name }}
