name: Release

on:
  push: { tags: ["v*"] }

permissions: { contents: read }

env:
  TAG: ${{ github.ref_name }}
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  packages:
    strategy:
      # An old system, since the programs need at least its C library.
      matrix: { system: [ubuntu-22.04, ubuntu-22.04-arm] }
    runs-on: ${{ matrix.system }}
    permissions: { contents: read, packages: write }
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: dist/publish check "$TAG"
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

  manual:
    needs: release
    runs-on: ubuntu-24.04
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
