name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Has no cache, so it also tests the first run on a new machine.
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    # Debian 12. The tests create namespaces, control groups and loop devices, and start containers.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      # Other storms every night. A storm that fails prints the command that repeats it.
      WK_STORM_SEED: ${{ github.run_number }}
      WK_STORM_LOCK_FAULTS: 20
    steps:
      - uses: actions/checkout@v4
      # The tests install their tools from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: ./scripts/test --all
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: target/test-logs

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask advisories

  # The `rust-version` of Cargo.toml.
  oldest-rust:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: rust:1.89-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends libclang-dev
      - run: eval "$(scripts/rocksdb)" && cargo build --locked --workspace --all-targets --features wk-node-tests/e2e

  # The part `container` puts finished programs into the last stage. This job also runs the stages that compile.
  dockerfile:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: docker build --tag wukongim-rust .
      - run: docker run --rm --entrypoint wksupervisor wukongim-rust --version
      - run: docker compose -f compose.quick.yaml up --wait
