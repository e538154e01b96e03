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
    name: upgrade from ${{ matrix.version }}
    strategy:
      fail-fast: false
      matrix:
        # The last three releases. `filter` selects further tests that are specific to a release.
        include:
          - { version: 0.6.0, commit: "84c8cfd1", filter: version_0_6 }
          - { version: 0.7.0, commit: "362dc4c1" }
          - { version: 1.0.0-rc.1, commit: "0b0ef00a" }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      FROM: ${{ matrix.commit }}
      SPECIFIC_TESTS: ${{ matrix.filter }}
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
          for filter in previous_version:: ${SPECIFIC_TESTS:+"$SPECIFIC_TESTS"}; do
            sudo env -i HOME=/root LANG=C.UTF-8 SUDO_UID="$(id -u)" \
              PATH="$HOME/.cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin" \
              CARGO_HOME="$HOME/.cargo" RUSTUP_HOME="$HOME/.rustup" RUSTUP_TOOLCHAIN="$RUSTUP_TOOLCHAIN" \
              make test-upgrade FROM="$FROM" FILTER="$filter"
          done
