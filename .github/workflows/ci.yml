name: CI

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
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/run also installs the package from this clone's git URL.
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          # The last one is the default and runs the tests. The other checks the wheel.
          python-version: |
            3.14
            3.11
          cache: pip
          cache-dependency-path: constraints.txt
      - run: .ci/run
