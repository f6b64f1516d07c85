# The commands of CONTRIBUTING.md, as parallel jobs.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: lint, command: cargo test-integration format lint shellcheck other-lints }
          - { name: quick, command: cargo test-quick }
          - { name: integration, command: cargo test-integration build long-tests suites hosts }
          - { name: static checks, command: cargo test-all product deny doc }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests need root, namespaces, loop devices, FUSE and io_uring, and they compare Plinth with Debian 12's packages.
    container: &debian
      image: rust:1-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      # Name the build directory, because the action would otherwise prune target/, which is source code.
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: . -> build
          key: ${{ matrix.name }}
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - if: matrix.name == 'lint'
        uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - if: matrix.name == 'lint'
        run: apt-get update -qq && apt-get install -y -qq python3-venv
      - run: ${{ matrix.command }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: reports-${{ matrix.name }}
          path: |
            build/nextest/*/junit.xml
            build/logs
            tests/fuzz/artifacts
          if-no-files-found: ignore

  # Includes the guests and the instrumented fuzz build, which pushes and pull requests skip.
  everything:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: *debian
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: cargo test-all build suites hosts simulator
      - run: cargo run -p plinth-fuzz -- --seconds 30
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: reports-everything
          path: |
            build/logs
            tests/fuzz/artifacts

  # Built on Debian 12, so that the packages need only glibc 2.34.
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - run: cargo test-all packages
      - run: sha256sum -- *.deb *.rpm >SHA256SUMS
        working-directory: build/package
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: build/package/*
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: [test, everything, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
