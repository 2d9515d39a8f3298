# This workflow has not been run. It was only checked with actionlint.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"
  INSTA_UPDATE: "no"
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # `.ci/run` installs packages of Debian 12, and some tests create network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # `.ci/upgrades` builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run
      - run: .ci/extended
      - run: .ci/campaigns

  others:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-26, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      - run: cargo clippy --locked --all-features -- -D warnings
      - run: cargo run --locked --profile quick -p macula-demo
      # The other tests start processes with the tools of Linux.
      - run: cargo test --locked --workspace --no-fail-fast --lib --bins --test worlds
