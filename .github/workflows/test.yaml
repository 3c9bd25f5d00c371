name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make install
        env:
          PIP_COMPILE: "0"
      # Users pull main, so its lock has to be current. That of a pull request need not be.
      - run: make check-lock
        if: github.event_name == 'push'
      # The tests that need real media are skipped here, and say so.
      - run: make test --jobs 2
