# The README's two commands, and .ci/run. Each night, and when it is started by hand, .ci/run gets --all.
name: Checks

on:
  push:
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  readme:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: bin/zcluster demo
      - run: bin/test

  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: buildpack-deps:bookworm  # .ci/install takes Debian's packages, as root
      options: --init --privileged --shm-size=4g  # tests make namespaces and mounts, and pass large data
    env:
      IS_COMPLETE: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # tests take earlier releases from the history
      - run: git config --system --add safe.directory '*'  # the checkout belongs to the runner's user
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - if: env.IS_COMPLETE != 'true'
        run: .ci/run
      - if: env.IS_COMPLETE == 'true'
        run: .ci/run --all
