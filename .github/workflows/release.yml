name: Release

on:
  push: { tags: ["v*"] }

permissions: { contents: read }

env:
  TAG: ${{ github.ref_name }}
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: dist/publish check "$TAG"
      - run: rustup update stable
      - run: dist/publish verify "$TAG"

  checks:
    needs: verify
    uses: ./.github/workflows/steps.yml

  # This is the first job that publishes anything, and all later jobs depend on it.
  packages:
    needs: checks
    strategy:
      # Build on an old system, because the binaries require its glibc version or later.
      matrix: { system: [ubuntu-22.04, ubuntu-22.04-arm] }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 120
    permissions: { contents: read, packages: write }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: sudo apt-get -q update && sudo apt-get -q -y install dpkg-dev redis-tools
      - run: rustup update stable && rustup component add llvm-tools && cargo install --locked cargo-deb
      - run: dist/build
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        env: { GH_TOKEN: "${{ github.token }}" }
      - run: dist/publish image "$TAG" "$IMAGE"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.system }}
          path: |
            target/dist/*.deb
            target/dist/*.tar.gz

  release:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions: { contents: write, packages: write }
    env: { GH_TOKEN: "${{ github.token }}" }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v4
        with: { pattern: "packages-*", merge-multiple: true, path: target/dist }
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: dist/publish chart "$TAG" "$IMAGE"
      - run: dist/publish release "$TAG" "$IMAGE"

  # A published crate cannot be replaced, so this waits until the release exists.
  crates:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: crates-io
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable
      - run: dist/publish crates "$TAG"
        env: { CARGO_REGISTRY_TOKEN: "${{ secrets.CARGO_REGISTRY_TOKEN }}" }

  manual:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: { contents: read, pages: write, id-token: write }
    environment: github-pages
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: cargo install --locked mdbook
      - run: dist/manual
      - uses: actions/upload-pages-artifact@v3
        with: { path: target/manual }
      - uses: actions/deploy-pages@v4
