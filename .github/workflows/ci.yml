name: CI

on:
  push: { branches: [main] }
  pull_request:

permissions: { contents: read }

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: { image: "rust:1.100-bookworm", options: --privileged --init }
    steps:
      # The upgrade test builds the last release.
      - uses: actions/checkout@v4
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: rustup component add clippy rustfmt && git config --global safe.directory "$PWD"
      - run: .ci/run
