#!/usr/bin/env bash
# Builds the Dockerfile with buildah, and runs the image's programs. It needs root, but no registry: busybox and this
# machine's Go stand in for the base image, and the build uses this machine's caches.
set -euo pipefail
cd "$(dirname "$0")/.."
pins=internal/tools/release/pins
version=v0.0.1-dockerfile
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

GOTOOLCHAIN=$(scripts/toolchain.sh)
export GOTOOLCHAIN BUILDAH_ISOLATION=chroot
buildah() { command buildah --root "$dir/storage" --runroot "$dir/run" --storage-driver vfs "$@"; }

scripts/retry.sh go -C $pins mod download
scripts/retry.sh go -C internal/tools/release mod download
mkdir -p "$dir"/base/{bin,tmp}
cp "$(command -v busybox)" "$dir/base/bin/"
ln -s busybox "$dir/base/bin/sh"
ln -s busybox "$dir/base/bin/ln"
base=$(buildah from scratch)
buildah copy --quiet "$base" "$dir/base" /
buildah config --env PATH=/go/bin:/bin --env GOMODCACHE=/modules --env GOCACHE=/cache --env GOPROXY=off \
	--env GOPATH=/gopath "$base"
buildah commit --quiet "$base" localhost/golang

buildah build --pull-never -f examples/bridge-vxlan/deploy/Dockerfile -t localhost/cnikit \
	--build-arg GO_IMAGE=localhost/golang --build-arg VERSION=$version --build-arg TOOLCHAIN="$GOTOOLCHAIN" \
	-v "$(go -C $pins env GOROOT):/go:ro" -v "$(go env GOMODCACHE):/modules" -v "$(go env GOCACHE):/cache" .

container=$(buildah from --pull-never localhost/cnikit)
buildah run "$container" /bin/cnikit-agent version | grep -F " $version "
grep -F '==> k8s.io/client-go/LICENSE <==' "$(buildah mount "$container")/licenses/THIRD_PARTY_LICENSES"
for plugin in bandwidth bridge ipam loopback notices portmap portmap-bridge portmap-ptp ptp; do
	buildah run "$container" "/bin/cnikit-$plugin" -version | grep -F " $version "
done
