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
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      # Other storms every night. A storm that fails prints the command that repeats it.
      WK_STORM_SEED: ${{ github.run_number }}
      WK_STORM_LOCK_FAULTS: 20
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: ./scripts/test --all
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-logs
          path: target/test-logs

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
      - run: cargo xtask advisories

  # The part `container` puts finished programs into the last stage. This job also runs the stages that compile.
  dockerfile:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: docker build --tag wukongim-rust .
      - run: docker run --rm --entrypoint wksupervisor wukongim-rust --version
      - run: docker compose -f compose.quick.yaml up --wait
