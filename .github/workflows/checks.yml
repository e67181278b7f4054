# The checks are scripts that run the same on any machine: see docs/internals/guides/checks.md.
name: checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # A new compiler brings new lints and other sizes of firmware, so a commit raises this.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    outputs:
      deep-steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/run
      - id: list
        run: echo "steps=$(.ci/deep --list | jq -Rcn '[inputs] - ["tools", "release"]')" >>"$GITHUB_OUTPUT"

  # Together the steps take longer than a job may, so each has its own.
  deep:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    needs: run
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.run.outputs.deep-steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The steps install Debian's packages, and mount loop devices.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends python3-pip
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/deep tools release ${{ matrix.step }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.step }}
          path: |
            target/ci/logs
            fuzz/artifacts
