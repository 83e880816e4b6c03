name: Platforms

on:
  push: { branches: [main] }
  pull_request:
  workflow_call:

permissions: { contents: read }

jobs:
  library:
    strategy:
      fail-fast: false
      matrix: { system: [macos-latest, windows-latest] }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - run: cargo test --locked --no-default-features --no-fail-fast -p aikv -p aidb-engine -p aidb-sim --lib --test costs --example job_queue --example ledger

  # The two commands in the README's quick start.
  quick-start:
    runs-on: macos-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable && brew install redis coreutils
      - run: .ci/quick-start
        timeout-minutes: 60
      - run: cargo test
        if: ${{ !cancelled() }}
      - name: Run the tests that need Redis
        run: |
          cargo test --no-run --message-format json >target/build.json
          .ci/tests.py target/build.json redis
