# Runs .ci/run, which installs its own dependencies and contains all checks. This file only prepares the runner.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Pinned because warnings are errors, and each Rust release adds lints.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  test:
    # The tests need a virtual machine with root, not a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy --component rustfmt

      # Ubuntu's AppArmor policy restricts unprivileged user namespaces, which the rootless tests need.
      - name: Allow unprivileged user namespaces
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0

      # sudo resets PATH and HOME, so root must be told where the runner's Rust is. The rest of the environment is cleared, so that
      # root's programs do not use the runner's XDG directories. SUDO_UID lets Git read a checkout that root does not own.
      - name: Run .ci/run
        run: |
          sudo env -i HOME=/root LANG=C.UTF-8 SUDO_UID="$(id -u)" \
            PATH="$HOME/.cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin" \
            CARGO_HOME="$HOME/.cargo" RUSTUP_HOME="$HOME/.rustup" RUSTUP_TOOLCHAIN="$RUSTUP_TOOLCHAIN" \
            .ci/run

  # Only Debian 12's compiler reproduces the committed eBPF objects. On other systems, `make lint` compares only checksums.
  ebpf:
    runs-on: ubuntu-24.04
    container: debian:12
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Compare the eBPF objects with their source
        run: packaging/setup bpf && switch/fastpath/bpf/build check
