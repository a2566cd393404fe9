# A tag v<version> makes a draft of a release. A run by hand is a rehearsal, which signs and publishes nothing.
# See docs/releasing.md.
name: release

on:
  push:
    tags: ['v*']
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  notes:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: The tag has the version of Cargo.toml, and the changelog has its date
        if: github.event_name == 'push'
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -m 1 '^## ' CHANGELOG.md | grep -Ex "## ${GITHUB_REF_NAME#v} \([0-9-]{10}\)"
      - name: Take the newest section of the changelog
        run: |
          awk '/^## / { section++; next } section == 1' CHANGELOG.md |
            sed -E "s|\]\(([^:)]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA/\1)|g" > notes.md
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: notes
          path: notes.md

  test:
    needs: notes
    # actionlint doesn't know the newer syntax with $/ yet.
    uses: ./.github/workflows/test.yml # zizmor: ignore[self-repository]

  # The stack, and the command for Linux on x86-64.
  package:
    needs: notes
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: '3.11'
      - run: .github/make-room
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make package BASE_PYTHON=python3
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: linux-x86_64
          path: dist/*.tar.gz

  linux-arm64:
    needs: notes
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .github/make-room
      - name: Build on Debian 12, because a program that is linked on Ubuntu 24.04 needs its new glibc
        run: |
          docker run --rm --volume "$PWD:/source" --workdir /source "rust:$RUSTUP_TOOLCHAIN-bookworm" sh -ec '
            cargo build --locked --release --package etcd-backup
            python3 deployment/archives.py linux-arm64 target/release/etcd-backup'
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: linux-arm64
          path: dist/*.tar.gz

  macos-arm64:
    needs: notes
    # It has 14 GB of memory. The runners with Apple silicon have 7 GB, which is too little.
    runs-on: macos-26-intel
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target aarch64-apple-darwin
      - run: cargo build --locked --release --package etcd-backup --target aarch64-apple-darwin
        env:
          # Otherwise, the C code would be compiled for the runner's version of macOS.
          MACOSX_DEPLOYMENT_TARGET: '11.0'
      - run: python3 deployment/archives.py macos-arm64 target/aarch64-apple-darwin/release/etcd-backup
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: macos-arm64
          path: dist/*.tar.gz

  # Each command is unpacked on its own platform, and reads a backup.
  try:
    needs: [package, linux-arm64, macos-arm64]
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, platform: linux-x86_64}
          - {runner: ubuntu-24.04-arm, platform: linux-arm64}
          - {runner: macos-15, platform: macos-arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: ${{ matrix.platform }}
      - run: |
          tar -xzf "etcd-backup-$PLATFORM.tar.gz"
          "etcd-backup-$PLATFORM/etcd-backup" get ./tests/fixtures/kubernetes-objects/before.db.gz
        env:
          PLATFORM: ${{ matrix.platform }}

  # Only this job may write, and it runs no code of the repository or of a dependency.
  draft:
    needs: [test, try]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write # for the draft
      id-token: write # to sign the attestation
      attestations: write # to store it
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          merge-multiple: true
      - run: sha256sum etcd-backup*.tar.gz | tee SHA256SUMS
      # In a private repository, attestations need GitHub Enterprise Cloud.
      - if: github.event_name == 'push' && !github.event.repository.private
        uses: actions/attest@a1948c3f048ba23858d222213b7c278aabede763 # v4.1.1
        with:
          subject-checksums: SHA256SUMS
      - if: github.event_name == 'push'
        run: |
          gh release create "$GITHUB_REF_NAME" etcd-backup*.tar.gz SHA256SUMS --repo "$GITHUB_REPOSITORY" \
            --draft --verify-tag --title "$GITHUB_REF_NAME" --notes-file notes.md
        env:
          GH_TOKEN: ${{ github.token }}
