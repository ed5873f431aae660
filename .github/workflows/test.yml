name: test
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: cargo x verify
      - run: cargo x sim pr
  # The tests with real processes use interfaces that only Linux has.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: cargo test --locked --package metastore-store --package metastore-raft --package metastore-core
      - run: cargo build --locked
      - run: |
          target/debug/metastore &
          curl -fsS --retry 20 --retry-connrefused --retry-delay 1 http://127.0.0.1:2379/v3/kv/put -d '{"key":"YQ=="}'
          target/debug/metastore status
          kill $!
