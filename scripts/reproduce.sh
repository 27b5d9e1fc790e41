#!/usr/bin/env bash
# Releases the last commit twice, and fails unless the checksums are equal. The second run has
# another directory, umask and time zone, other settings of Go, and an empty build cache. Then it
# checks the versions in the programs.
set -euo pipefail
cd "$(dirname "$0")/.."
version=v0.1.0-soak # as in TestRelease, which then finds the programs in the build cache
commit=$(git rev-parse HEAD)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

release() { # DIRECTORY
	git clone -q . "$1"
	git -C "$1" checkout -q --detach "$commit"
	make -C "$1" --no-print-directory release VERSION=$version REGISTRY=registry.example/team
}

release "$dir/first"
(
	umask 077
	export TZ=Asia/Tokyo GOCACHE=$dir/cache GOAMD64=v2 GOFLAGS='-buildvcs=false -tags=other'
	release "$dir/second/clone"
)
cd "$dir/first/dist"
diff SHA256SUMS "$dir/second/clone/dist/SHA256SUMS"
sha256sum --check --quiet SHA256SUMS

arch=$(go env GOHOSTARCH)
mkdir bin image
tar -xzf "cnikit-plugins-$version-linux-$arch.tar.gz" -C bin
tar -xzf "cnisanity-$version-linux-$arch.tar.gz" -C bin
tar -xzf "kubectl-cnikit-$version-linux-$arch.tar.gz" -C bin
tar -xf "cnikit-image-$version.tar" -C image
for blob in image/blobs/sha256/*; do # the layer with the same plugins has the agent of this architecture
	if tar -xOf "$blob" bin/cnikit-bridge 2>/dev/null | cmp -s - bin/cnikit-bridge; then
		tar -xf "$blob" bin/cnikit-agent
	fi
done
bin/cnikit-agent version | grep -F " $version "
for program in bin/cnisanity bin/cnikit-{bridge,ipam,loopback,portmap,portmap-bridge,portmap-ptp,ptp}; do
	"$program" -version | grep -F " $version "
done
go version -m bin/cnikit-agent bin/kubectl-cnikit | awk '$1 == "dep" { print $2, $3 }' | while read -r module; do
	grep -qF "$module" ../internal/tools/release/pins/go.mod || { echo "a program has $module, which is not pinned" && exit 1; }
	grep -qF "==> ${module% *}/" bin/THIRD_PARTY_LICENSES || { echo "the license of $module is missing" && exit 1; }
done
echo "both runs gave the same files"
