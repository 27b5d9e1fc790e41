# Publishes a tag: the image and the chart in the owner's registry on GitHub, and dist/ as a release.
# docs/maintain.md has the steps before and after.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  publish:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write # the release
      packages: write # the image and the chart
    env:
      VERSION: ${{ github.ref_name }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version-file: .github/go-version # it fetches the Go of the pins
          cache: false # other runs must not supply compiled code

      - name: Name the registry
        run: echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_ENV"
      - name: Write the notes
        run: scripts/notes.sh "$VERSION" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$REGISTRY" >"$RUNNER_TEMP/notes.md"
      - name: Look for known vulnerabilities
        run: make vulncheck
      - name: Build
        run: make release

      - name: Push image and chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm=$(scripts/helm.sh)
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          "$helm" registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          .cache/release push "dist/cnikit-image-$VERSION.tar" "$REGISTRY/cnikit:$VERSION"
          "$helm" push "dist/cnikit-${VERSION#v}.tgz" "oci://$REGISTRY/charts"

      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          prerelease=false
          [[ $VERSION != *-* ]] || prerelease=true
          gh release create "$VERSION" dist/* --verify-tag --prerelease="$prerelease" \
            --title "$VERSION" --notes-file "$RUNNER_TEMP/notes.md"
