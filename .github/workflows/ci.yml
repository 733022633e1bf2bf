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
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version-file: examples/clients/go.mod
          cache: false
      - run: sudo env "PATH=$PATH" CI=true .ci/run

  # The two commands of the README, run by an ordinary user. deploy/install.py explains PINS.
  python:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.14", pins: required}
          - {python: "3.15", pins: required}
          - {python: "3.14", pins: none}
    env:
      PINS: ${{ matrix.pins }}
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: make demo
      - run: make test

  # To publish the manual, select "GitHub Actions" as the source of Pages in the repository's settings, and set the
  # repository variable PUBLISH_DOCS to "true".
  publish-docs:
    if: vars.PUBLISH_DOCS == 'true' && github.ref == 'refs/heads/main'
    needs: gate
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    concurrency: pages
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - id: pages
        uses: actions/configure-pages@v6
      - run: make docs
        env:
          SITE_URL: ${{ steps.pages.outputs.base_url }}
      - uses: actions/upload-pages-artifact@v5
        with:
          path: results/docs/site
      - id: deployment
        uses: actions/deploy-pages@v5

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
          - game-day-bugs
          - game-day-short
          - sqlite
          - sqlite-suites
          - install
          - root
          - scenarios
          - cloud
          - containers
          - no-tools
          - unprivileged
          - pythons
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version-file: examples/clients/go.mod
          cache: false
      - run: sudo env "PATH=$PATH" CI=true .ci/full ${{ matrix.part }}
