# The checks are scripts that run the same on any machine: see docs/internals/guides/checks.md.
name: checks

on:
  push:
    branches: [main]
    tags: ["v*"]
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
  # A new compiler brings new lints and other sizes of firmware, so a commit raises this, and `rust-version`.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  # Each merge gets .ci/run, each night also .ci/deep, and a tag or a manual run also .ci/release. The steps of
  # that script take longer together than a job may, so each has its own.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      commands: ${{ steps.commands.outputs.list }}
    steps:
      - uses: actions/checkout@v5
      - id: commands
        run: |
          commands=(run)
          if [ "$GITHUB_EVENT_NAME" = schedule ]; then
            commands+=(deep)
          elif [ "$GITHUB_EVENT_NAME" = workflow_dispatch ] || [ "$GITHUB_REF_TYPE" = tag ]; then
            commands+=(deep)
            for step in $(.ci/release --list); do commands+=("release $step"); done
          fi
          echo "list=$(jq -cn '$ARGS.positional' --args "${commands[@]}")" >>"$GITHUB_OUTPUT"

  check:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.command == 'run' && 90 || 350 }}
    # The steps install Debian's packages, make networks, and mount loop devices.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends python3-pip
      - run: rustup component add rustfmt clippy
      - uses: actions/checkout@v5
        with:
          # The step `upgrades` builds the last release from the history.
          fetch-depth: ${{ matrix.command == 'deep' && '0' || '1' }}
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.command == 'run' && 'debug' || 'optimized' }}
          save-if: ${{ !startsWith(matrix.command, 'release') }}
      # The cache keeps only parts of the tools that the scripts install.
      - run: rm -rf target/ci
      - run: .ci/${{ matrix.command }}
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs of ${{ matrix.command }}
          path: |
            target/ci/logs
            target/ci/faults
            target/ci/upgrades
            fuzz/artifacts
