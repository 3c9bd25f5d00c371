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
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
          cache: pip
          cache-dependency-path: constraints.txt
      # The tests that need real media are skipped here, and say so.
      - run: .ci/run

  minimal:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      # Root does not own the clone, so git has to be told to read it.
      - run: sudo git config --system --add safe.directory "$PWD"
      - run: sudo make test-minimal

  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make demo
      - run: make install
      # Much of the suite needs Linux to simulate GPUs, clusters and faults. These tests cover what a laptop runs.
      - run: >-
          .venv/bin/pytest -m "not slow and not soak"
          tests/integration/test_fit_loop.py tests/unit/pipeline_lib/models tests/unit/test_golden_outputs.py
          tests/platforms/test_primitives.py
      - run: .venv/bin/pytest tests/platforms/test_commands.py

  windows:
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: python -m pip install --constraint constraints.txt . pytest pytest-timeout hypothesis
      # These are the tests that `make test-windows` runs under Wine. -P makes them import the installed package.
      - run: python -P -m pytest tests/platforms/test_primitives.py tests/platforms/test_commands.py
