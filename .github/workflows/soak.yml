# Runs each part of "make soak", govulncheck and the newest Go every night. These are long, or follow the releases of
# other projects, so they do not gate a change.
name: soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      list: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(make -s soak-parts | jq -Rc 'split(" ")')" >>"$GITHUB_OUTPUT"

  vulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version: stable
          cache: false
      - run: make vulncheck

  soak:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 150 # an hour for the tests, after the builds
    strategy:
      fail-fast: false
      max-parallel: 8
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.list) }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # upgrades start from the released commits
          persist-credentials: false
      - id: kernels
        run: echo "list=$(make -s soak-kernels PART=${{ matrix.part }})" >>"$GITHUB_OUTPUT"
      - uses: ./.github/actions/run
        with:
          cache: cluster # as in ci.yml, whose job has built Kubernetes
          kernels: ${{ steps.kernels.outputs.list }}
          # The histories get new seeds each night. A failure prints the command that replays it.
          command: CNIKIT_FIRST_SEED=$(date -u +%Y%m%d)00 make soak-${{ matrix.part }}

  newest-go:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/run
        with:
          go: stable
          cache: newest
          kernels: "6.12"
          command: bash .ci/run setup vet lab race chart peers tools cluster clean
