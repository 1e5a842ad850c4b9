name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # .ci/run installs Debian's packages. The version is the rust-version of Cargo.toml.
      image: rust:1.95-trixie
      # The checks use io_uring, namespaces and mounts, which Docker blocks by default. New loop devices appear only in the host's /dev.
      # io_uring's registered buffers count as locked memory.
      # --init reaps the servers that tests kill.
      options: --init --privileged --volume /dev:/dev --ulimit memlock=-1:-1
    steps:
      - uses: actions/checkout@v5
        with:
          # .ci/released compiles the examples of the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19.0
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends e2fsprogs
      - run: bash .ci/run
