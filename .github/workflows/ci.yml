name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

# The scripts need root to install system packages, and to create network namespaces and loop devices.
jobs:
  gate:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: sudo env "PATH=$PATH" CI=true .ci/run

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part:
          - unit
          - sim
          - compat
          - system-1
          - system-2
          - system-3
          - game-day
          - sqlite
          - sqlite-suites
          - install
          - root
          - scenarios
          - containers
          - no-tools
          - unprivileged
    steps:
      - uses: actions/checkout@v4
      - run: sudo env "PATH=$PATH" CI=true .ci/full ${{ matrix.part }}
