# Examines a CNI plugin on every change. Copy it to .github/workflows/conformance.yml of
# the plugin's repository, and adapt the lines that are marked.
#
# Any other CI system does the same with the commands below "run". The runner has to be
# Linux. sudo gives root: without it cnisanity takes a user namespace, which
# Ubuntu allows only after
#   sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
name: conformance

on:
  push:
  pull_request:

permissions:
  contents: read

jobs:
  conformance:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7

      - uses: actions/setup-go@v7
        with:
          go-version: stable

      - name: Build the plugin
        run: CGO_ENABLED=0 go build -o bin/my-plugin . # adapt: my-plugin is the type of the plugin

      # adapt: VERSION is a release or a commit of cnikit. A later one may have further
      # cases, so take it on purpose and not with @latest.
      - name: Install cnisanity
        run: GOBIN="$PWD/.cnisanity" go install github.com/cnikit/cnikit/cni/cnitest/cnisanity@VERSION

      # adapt: my-plugin, and ci/my-plugin.conf, which is yours to write: a plugin object or
      # a list, as docs/sdk/test-a-plugin.md describes. Add, where it applies,
      #   -profile chained       (or ipam, or meta) if it does not make the interface itself
      #   -skip '^del/repeated$' a finding that is known, until it is repaired
      #   -strict                to fail for warnings, too
      - name: Examine the plugin
        shell: bash # it fails when the first command of the pipe does
        run: |
          sudo .cnisanity/cnisanity -plugin bin/my-plugin -conf ci/my-plugin.conf \
            -junit cnisanity.xml -json cnisanity.json | tee cnisanity.txt

      - name: Show the report
        if: always()
        run: |
          if [ -s cnisanity.txt ]; then
            { echo '```'; cat cnisanity.txt; echo '```'; } >> "$GITHUB_STEP_SUMMARY"
          fi

      - name: Keep the reports
        if: always()
        uses: actions/upload-artifact@v6
        with:
          name: conformance
          path: cnisanity.*
          if-no-files-found: ignore
