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
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Debian 12. The tests create namespaces, control groups and loop devices.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      WK_CACHE: /var/cache/wukongim
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          path: |
            /var/cache/wukongim
            /usr/local/cargo/registry
          key: change-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.config/nextest.toml', '.github/workflows/change.yml') }}
          restore-keys: change-
      - run: .ci/run
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: /var/cache/wukongim/target-ci/test-logs
