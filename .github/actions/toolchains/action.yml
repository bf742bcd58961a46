name: Toolchains
description: Adds what `scripts/test --full` needs to Rust's image of Debian 12
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: actions/setup-node@v5
      with:
        node-version: "20"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - run: scripts/prepare-runner
      shell: bash
