name: Platforms

on:
  push: { branches: [main] }
  pull_request:

permissions: { contents: read }

jobs:
  library:
    strategy:
      fail-fast: false
      matrix: { system: [macos-latest, windows-latest] }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      # Golden files must keep their line endings.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - run: cargo test --locked --no-default-features --no-fail-fast -p aidb -p aidb-sim --lib --test costs --example job_queue --example ledger

  # The two commands in the README's quick start.
  quick-start:
    runs-on: macos-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable && brew install redis
      - run: .ci/quick-start
        timeout-minutes: 60
      - run: cargo test
        if: ${{ !cancelled() }}
