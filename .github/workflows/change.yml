name: Each change

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "jobs=$(.ci/run --list | jq --raw-input --null-input --compact-output '[inputs]')" >> "$GITHUB_OUTPUT"

  test:
    needs: list
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.list.outputs.jobs) }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Debian 12. The tests create namespaces, control groups and loop devices.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      WK_CACHE: /var/cache/wukongim
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - uses: actions/cache@v6
        with:
          path: |
            /var/cache/wukongim
            /usr/local/cargo/registry
          key: change-${{ matrix.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/rocksdb', '.config/nextest.toml', '.github/workflows/change.yml') }}
          restore-keys: change-${{ matrix.job }}-
      - run: .ci/run ${{ matrix.job }}
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-logs-${{ matrix.job }}
          path: /var/cache/wukongim/target-ci/test-logs
