#!/usr/bin/env bash
# Runs the unit and the kernel tier with every direct dependency at its newest version, in a copy of the tree.
# Releases are built with these versions, while all other tests use the lowest ones.
set -euo pipefail
cd "$(dirname "$0")/.."
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
git clone --quiet --no-checkout . "$copy" # the long tests build the last release
git ls-files -z | tar -c --null -T - | tar -x -C "$copy"
cd "$copy"
GOTOOLCHAIN=$(scripts/toolchain.sh) # the newest may need a newer Go
export GOTOOLCHAIN CGO_ENABLED=0
# Indirect dependencies follow as needed: on their own they may be ahead of any released Go.
go list -m -f '{{if not (or .Main .Indirect)}}{{.Path}}@latest{{end}}' all | xargs scripts/retry.sh go get
# Tests build cnitool, whose newer versions have dependencies of their own.
go mod edit -tool github.com/containernetworking/cni/cnitool
# Tests also use these two modules, which require the SDK.
scripts/retry.sh make tidy NESTED="internal/test/interop/go.mod internal/tools/release/pins/go.mod"
GOGC=400 go vet ./...
# archtest would rightly report that go.mod breaks its promises.
go list ./... | grep -v '/internal/test/archtest$' | xargs go test -vet=off -count=1 -p 4 -parallel 4 -timeout 30m
