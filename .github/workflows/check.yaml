# The checks before a commit, from docs/contributing.md, and the scenarios of the simulation.
# It leaves out the other parts of tests/all, which need further programs, root or much time: the tests with real processes, the
# packages for Python and Go, long simulations, injected faults, failing disks and networks, containers, upgrades and Kubernetes.
# .ci/run has all of them.
name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # The rust-version of Cargo.toml. A later Clippy has further warnings.
      RUSTUP_TOOLCHAIN: "1.100"
      # These two save time and disk space.
      CARGO_INCREMENTAL: "0"
      CARGO_PROFILE_DEV_DEBUG: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: cargo fmt --check
      - run: cargo clippy --locked --all-targets -- -D warnings
      # --all-targets leaves out the test programs with `test = false`.
      - run: cargo clippy --locked --test '*' -- -D warnings
      - run: cargo test --locked
      - run: cargo test --locked --test scenarios

  # Nodes run only on Linux, but applications are also written on a Mac.
  client-on-macos:
    runs-on: macos-15
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo check --locked -p quorate-client --all-features --target aarch64-apple-darwin
