name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # Archive, package and image. Each architecture has its own machine, because the build runs the programs.
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    # Debian 12 has the oldest supported C library. The cache is a volume, because buildah cannot store on overlayfs.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev --volume /var/cache/wukongim
    env:
      WK_CACHE: /var/cache/wukongim
    steps:
      - uses: actions/checkout@v7
      - name: Check that the tag names the version of Cargo.toml
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          libclang-dev dpkg-dev debootstrap buildah runc systemd-container iproute2
      - run: rustup component add llvm-tools
      # This also starts a node from each of the three, and runs the requests of the README.
      - run: cargo xtask release --output target/files
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: target/files
          if-no-files-found: error

  # A maintainer publishes the draft.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
      - name: Merge the files of both architectures
        run: |
          mkdir files
          for arch in arm64 amd64; do
            (cd "$arch" && sha256sum --check --strict SHA256SUMS && rm SHA256SUMS)
            cp "$arch"/* files
          done
          (cd files && sha256sum -- *) > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "${GITHUB_REF_NAME#v}" --notes "" files/* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
