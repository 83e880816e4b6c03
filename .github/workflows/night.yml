name: Night

on:
  schedule: [{ cron: "17 2 * * *" }]
  workflow_dispatch:

permissions: { contents: read }

jobs:
  check:
    strategy:
      fail-fast: false
      matrix: { check: [fuzz, sweep, miri, audit] }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - if: matrix.check == 'miri'
        run: rustup toolchain install nightly --profile minimal --component miri,rust-src
      - run: .ci/night ${{ matrix.check }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: findings-${{ matrix.check }}
          path: |
            failures
            fuzz/artifacts
          if-no-files-found: ignore

  # These long steps rarely fit into the time limit of an ordinary run.
  long:
    strategy:
      fail-fast: false
      matrix: { steps: [features-aidb features-sim, semver, release-costs, kept-cases-1 kept-cases-2 kept-cases-3 kept-cases-4] }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: { image: "rust:1.95-bookworm" }
    steps:
      - uses: actions/checkout@v4
        with: { fetch-depth: 0, persist-credentials: false }
      - run: rustup component add clippy && git config --global safe.directory "$PWD"
      - run: .ci/run packages ${{ matrix.steps }}

  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: { image: "rust:1.95-bookworm", options: --privileged }
    steps:
      - uses: actions/checkout@v4
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: git config --global safe.directory "$PWD"
      - run: .ci/run packages whole-chart

  planted:
    strategy:
      fail-fast: false
      matrix: { shard: [1, 2, 3, 4, 5, 6, 7, 8] }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - run: .ci/run whole-planted
        env:
          AIDB_TEST_SHARD: ${{ matrix.shard }}/8

  newest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests create network namespaces, and none may be skipped.
    container: { image: "rust:bookworm", options: --privileged }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: git config --global safe.directory "$PWD" && .ci/run packages
      - run: .ci/night newest
