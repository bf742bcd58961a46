name: Toolchains
description: Adds what `scripts/test --full` needs to Rust's image of Debian 12
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v7
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v7
      with:
        node-version: "26"
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # actions/setup-python has builds only for Ubuntu, whose glibc is newer than Debian 12's.
    - run: |
        micromamba create --yes --quiet --prefix /opt/python --override-channels --channel conda-forge python=3.15
        ln -s /opt/python/bin/python3 /usr/local/bin/
      shell: bash
    - run: scripts/prepare-runner
      shell: bash
