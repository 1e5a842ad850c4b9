name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: .ci/nightly --list | jq -Rnr '"parts=\([inputs])"' >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    # A part has 30 minutes, and so has each of its builds. That of the process test takes only a few.
    timeout-minutes: 100
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    container:
      # ci.yml explains the image and the options.
      # Bookworm has Redis 7.0, with which the long tier compares its answers.
      image: rust:1.95-${{ matrix.part == 'long' && 'bookworm' || 'trixie' }}
      options: --init --privileged --volume /dev:/dev --ulimit memlock=-1:-1
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends adduser chromium curl e2fsprogs etcd-server iproute2 jq librocksdb-dev man-db nftables nodejs \
            npm openssh-server procps python3-venv python3-yaml redis-server redis-tools strace systemd valgrind
      - run: .ci/nightly "$PART"
        env:
          PART: ${{ matrix.part }}
