# Builds the packages for a tag, and attaches them to a draft release. packaging/release has the steps.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The packages need the C library of the system that builds them, so that must be the oldest supported one.
    container: ubuntu:22.04
    timeout-minutes: 90
    env:
      MAINTAINER: ${{ vars.MAINTAINER }}
      HOMEPAGE: ${{ vars.HOMEPAGE || format('{0}/{1}', github.server_url, github.repository) }}
      VSWITCH_BUILD_COMMIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: |
          apt-get update && apt-get install -y --no-install-recommends ca-certificates curl
          curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain 1.100

      - name: Build the packages
        run: packaging/release build "$GITHUB_REF_NAME" packages

      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: packages

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v5
        with:
          path: packages
          merge-multiple: true

      - name: Attach the packages to a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          # A release candidate has a tag such as v1.0.0-rc.1.
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          packaging/release checksums packages
          packaging/release notes "$GITHUB_REF_NAME" >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "vswitch ${GITHUB_REF_NAME#v}" \
            --prerelease="$IS_PRERELEASE" --notes-file notes.md packages/*
