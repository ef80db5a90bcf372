name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  # The same as on your own machine: tests on real servers, then lints, documentation, tutorial, faults.
  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: clippy, rustfmt
      - uses: Swatinem/rust-cache@v2
      # For the Kubernetes and MinIO servers.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run

  # The oldest compiler that the crates promise to work with; `rust-version` in Cargo.toml says which.
  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@1.88
      - run: cargo check --workspace --lib --all-features --locked

  # Licences, known vulnerabilities, and where dependencies come from; see deny.toml.
  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

  # Every order of events in the models of the protocols, which `check-all` leaves out.
  models:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo xtask models

  # The locks in virtual time, from new seeds.
  sim:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo xtask sim

  # Programs that people have go on compiling.
  api:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo install --locked --no-default-features cargo-semver-checks
      - run: cargo xtask api

  # The crates as another project gets them.
  outside:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - run: cargo xtask outside --yes

  # lockctl for machines without Rust: made, installed and run as there.
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
        with:
          targets: x86_64-unknown-linux-musl
      - run: sudo apt-get update && sudo apt-get install --yes musl-tools
      - run: cargo xtask dist --yes
      - run: sudo apt-get install --yes ./target/dist/lockctl_*.deb && man --where lockctl
      - run: lockctl run --at file:/tmp/locks job -- true
      - run: docker build --file docker/lockctl.Dockerfile --tag lockctl target/dist && docker run --rm lockctl --version
      - uses: actions/upload-artifact@v4
        with:
          name: lockctl
          path: target/dist
