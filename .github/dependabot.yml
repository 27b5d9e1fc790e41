# Only the actions: go.mod deliberately names the lowest versions that work, and "make pins" updates the release's.
version: 2
updates:
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/run]
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
    commit-message:
      prefix: ci
