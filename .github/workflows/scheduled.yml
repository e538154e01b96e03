# Runs the checks that .ci/run leaves out, because they need another build or can fail without a change to the code.
name: Scheduled checks

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same version as in ci.yml and release.yml.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      # `make audit` builds the newest cargo-deny, which may need the newest Rust.
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal

      - name: Check the dependencies
        run: make audit

  tarball:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust and musl
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends musl-tools busybox

      - name: Build the archive
        run: make tarball

      - name: Install the archive
        run: |
          tar -xzf target/packages/vswitch-*.tar.gz -C "$RUNNER_TEMP"
          sudo "$RUNNER_TEMP"/vswitch-*/install
          sudo systemctl enable --now vswitchd

      - name: Run the README's first example
        run: |
          sudo vswitchctl network create app
          sudo vswitchctl run -d --net app --name web -p 127.0.0.1:8080:80 -- \
            sh -c 'echo hello >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp'
          sudo vswitchctl run --rm --net app -- busybox ping -c 3 web
          busybox wget -qO- http://127.0.0.1:8080/ | grep -x hello

      - name: Uninstall the archive
        run: |
          sudo vswitchctl rm -f web
          sudo "$RUNNER_TEMP"/vswitch-*/uninstall
          test ! -e /usr/local/bin/vswitchd

  upgrade:
    name: upgrade from the previous release
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # 1.0.0-rc.1
      FROM: "0b0ef00a"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The earlier release is built from the history.
          fetch-depth: 0

      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal

      - name: Allow unprivileged user namespaces
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0

      # ci.yml explains the environment.
      - name: Run make test-upgrade
        run: |
          sudo env -i HOME=/root LANG=C.UTF-8 SUDO_UID="$(id -u)" \
            PATH="$HOME/.cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin" \
            CARGO_HOME="$HOME/.cargo" RUSTUP_HOME="$HOME/.rustup" RUSTUP_TOOLCHAIN="$RUSTUP_TOOLCHAIN" \
            make test-upgrade FROM="$FROM"
