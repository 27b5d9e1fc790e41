#!/usr/bin/env bash
# Prints the path of the pinned helm, and first installs it into the user's cache if it is
# not there. micromamba fetches conda-forge's build in seconds; without micromamba, Go builds
# the same version in a few minutes. It does not need root.
#
#	"$(scripts/helm.sh)" version
set -euo pipefail
version=4.2.0
cache=${XDG_CACHE_HOME:-$HOME/.cache}/cnikit/helm/$version

# Parallel tests call this script together, and only the first should install. macOS has no flock.
mkdir -p "$cache"
exec 9<"$cache"
! command -v flock >/dev/null || flock 9

if [ ! -x "$cache/helm" ]; then
	dir=$(mktemp -d "$cache/new.XXXXXX")
	trap 'rm -rf "$dir"' EXIT
	echo "helm: installing version $version into $cache" >&2
	if ! command -v micromamba >/dev/null ||
		! micromamba create -q -y -p "$dir/env" --override-channels -c conda-forge "kubernetes-helm==$version" >&2; then
		GOBIN=$dir/env/bin GOTOOLCHAIN=$("$(dirname "$0")/toolchain.sh") GOFLAGS='' GOOS='' GOARCH='' CGO_ENABLED=0 \
			"$(dirname "$0")/retry.sh" go install "helm.sh/helm/v4/cmd/helm@v$version" >&2
	fi
	mv -f "$dir/env/bin/helm" "$cache/helm" # whole or not at all
fi
echo "$cache/helm"
