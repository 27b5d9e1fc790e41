# Runs .ci/run, which has all checks that a change must pass.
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
    timeout-minutes: 120
    container: # the scripts install Debian's packages and kernels
      image: golang:1-bookworm
      options: --privileged --init # the tests make namespaces, load eBPF programs and run kubelets
      volumes:
        - /lib/modules:/lib/modules:ro
        - /tmp # containerd cannot mount an overlay on the overlay of the container
    strategy:
      fail-fast: false
      matrix:
        sections: # a test compares them with the sections of .ci/run
          - format modules lint workflows api cross
          - oldest newest
          - lab tests
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # the section api needs the released commits
          persist-credentials: false
      - name: Trust the clone, which belongs to the user of the runner
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Load br_netfilter, which the kernel does not load on demand
        run: apt-get -qq update && apt-get -qq -y install kmod && modprobe br_netfilter
      - run: bash .ci/run setup ${{ matrix.sections }} clean
