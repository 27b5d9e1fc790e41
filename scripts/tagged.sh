#!/usr/bin/env bash
# Tags the last commit in a scratch repository, and uses it as an importer would: with go get, go install and each kind
# of cnikit-init. The made-up version stays in a module cache of its own.
set -euo pipefail
cd "$(dirname "$0")/.."
module=github.com/cnikit/cnikit
tag=v0.1.0
dir=$(mktemp -d)
trap 'chmod -R u+w "$dir"; rm -rf "$dir"' EXIT

git init -q --bare -b main "$dir/repository"
git -C "$dir/repository" fetch -q --no-tags --depth=1 "$PWD" HEAD:main
git -C "$dir/repository" update-ref "refs/tags/$tag" main

# The user's module cache serves the dependencies that it has. With -trimpath, the next run reuses their compiled code.
GOPROXY=file://$(go env GOMODCACHE)/cache/download,$(go env GOPROXY)
GOCACHE=$(go env GOCACHE)
export GOPROXY GOCACHE GOPRIVATE=$module GOMODCACHE=$dir/modules GOBIN=$dir/bin XDG_CACHE_HOME=$dir/cache
export GOFLAGS='-trimpath -buildvcs=false' GOWORK=off CGO_ENABLED=0
export GIT_ALLOW_PROTOCOL=file GIT_CONFIG_COUNT=1
export GIT_CONFIG_KEY_0=url.file://$dir/repository.insteadOf GIT_CONFIG_VALUE_0=https://$module

requires_tag() { # DIRECTORY
	local required
	required=$(go -C "$1" list -m $module)
	[ "$required" = "$module $tag" ] || { echo "$1 requires $required, not $tag" >&2 && exit 1; }
}

mkdir "$dir/importer"
git show HEAD:examples/node-agent/main.go >"$dir/importer/main.go"
cd "$dir"
go -C importer mod init example.com/importer
go -C importer get $module
go -C importer mod tidy
go -C importer build
requires_tag importer

go install $module/{cni/cnitest/cnisanity,examples/{cnikit-init,run-network}}@$tag
go install $module/examples/bridge-vxlan/{cnikit-agent,cnikit-bridge,kubectl-cnikit}@latest
bin/cnikit-agent version | grep -Fw $tag
bin/kubectl-cnikit version | grep -Fw $tag
bin/cnikit-bridge -version | grep -Fw $tag
bin/cnisanity -version | grep -Fw $tag

for kind in plugin main-plugin network secondary-network extension; do
	bin/cnikit-init $kind example.com/my-$kind
	requires_tag my-$kind
	go -C my-$kind test -vet=off -short ./...
done
echo "go get, go install and cnikit-init work with $tag"
