#!/usr/bin/env bash
# Runs one go command over the packages of every nested module that has any, for
# example: scripts/nested.sh vet, scripts/nested.sh test -count=1
set -euo pipefail
cd "$(dirname "$0")/.."

command=$1
shift
for mod in internal/*/*/go.mod internal/*/*/*/go.mod; do
	dir=${mod%/go.mod}
	[ -n "$(find "$dir" -name '*.go' -print -quit)" ] || continue # it only pins programs
	# Package binaries builds their programs, with flags of its own: any other
	# command would compile Kubernetes once more.
	case $dir in internal/test/e2e/components | internal/test/e2e/clustersuite) continue ;; esac
	echo "$dir: go $command"
	# A nested module may need a newer Go than the SDK does; the go command fetches it.
	GOTOOLCHAIN=$(scripts/toolchain.sh) go "$command" -C "$dir" "$@" ./...
done
