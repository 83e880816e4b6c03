# Runs every step in `.ci/steps`. The matrix is generated from its lists, so a new step needs no change here.
name: All steps

on: workflow_call

permissions: { contents: read }

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs: { matrix: "${{ steps.list.outputs.matrix }}" }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - id: list
        run: |
          matrix=$(.ci/run matrix)
          echo "matrix=$matrix" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    strategy:
      fail-fast: false
      matrix: { step: "${{ fromJSON(needs.list.outputs.matrix) }}" }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The tests create network namespaces and memory cgroups.
    container: { image: "rust:1.100-bookworm", options: --privileged --cgroupns=host --init }
    steps:
      # The upgrade tests build earlier releases.
      - uses: actions/checkout@v4
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: rustup component add clippy rustfmt && git config --global safe.directory '*'
      - if: matrix.step == 'miri'
        run: rustup toolchain install nightly --profile minimal --component miri,rust-src
      - if: matrix.step == 'newest'
        run: rustup default stable
      - run: .ci/run packages
      - run: .ci/run "$STEP"
        env: { STEP: "${{ matrix.step }}" }
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: findings-${{ matrix.step }}
          path: |
            failures
            fuzz/artifacts
          if-no-files-found: ignore

  platforms:
    uses: ./.github/workflows/platforms.yml
