name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 2}
      - run: scripts/check

  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        # The number of commits chooses the shift.
        with: {fetch-depth: 0}
      - uses: mamba-org/setup-micromamba@v2
      # The tests need root. Rust is installed in the home directory of the runner.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  book:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: tests/suites/book/run

  libraries:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
