name: Night

on:
  schedule: [{ cron: "17 2 * * *" }]
  workflow_dispatch:

permissions: { contents: read }

jobs:
  check:
    strategy:
      fail-fast: false
      matrix: { check: [fuzz, sweep] }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - run: .ci/night ${{ matrix.check }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: findings-${{ matrix.check }}
          path: |
            failures
            fuzz/artifacts
          if-no-files-found: ignore

  newest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests make network namespaces, and none may be skipped.
    container: { image: "rust:bookworm", options: --privileged }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: git config --global safe.directory "$PWD" && .ci/run packages
      - run: .ci/night newest
