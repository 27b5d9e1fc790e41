# Runs all sections of .ci/run, including the slow ones, and the parts that need Docker.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # release.yml

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 150 # for a first run without caches, even on two cores
    strategy:
      fail-fast: false
      matrix:
        sections: # a test compares them with the sections of .ci/run
          - format modules lint workflows api
          - cross oldest
          - lab tests unit-race chart user
          - unprivileged peers tools
          - race
          - cluster
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # the section api needs the released commits
          persist-credentials: false
      - uses: ./.github/actions/run
        with:
          cache: ${{ matrix.sections }}
          kernels: ${{ (matrix.sections == 'race' || contains(matrix.sections, 'peers')) && '6.12' || '' }}
          command: bash .ci/run setup ${{ matrix.sections }} clean

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # upgrades start from the released commits
          persist-credentials: false
      - uses: ./.github/actions/run
        with:
          cache: arm64
          command: bash .ci/run setup lab tests clean

  tutorial:
    runs-on: ubuntu-24.04 # it has Docker, kind and kubectl
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version-file: .github/go-version
          cache-dependency-path: internal/tools/release/**/go.sum
      - name: Run every command of the tutorial on kind
        run: |
          awk '/^```/ { inside = /sh$/; next } inside' docs/run/tutorial.md >"$RUNNER_TEMP/tutorial.sh"
          bash -euxo pipefail "$RUNNER_TEMP/tutorial.sh"
      - name: Show the pods and the agents' logs
        if: failure()
        run: |
          kubectl get pods --all-namespaces -o wide
          kubectl -n kube-system logs daemonset/cnikit --all-pods --all-containers
      - name: Build the Dockerfile and run its agent
        run: |
          docker build -f examples/bridge-vxlan/deploy/Dockerfile -t localhost/cnikit:dev .
          docker run --rm localhost/cnikit:dev version
