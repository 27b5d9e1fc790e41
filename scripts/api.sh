#!/usr/bin/env bash
# Checks that a program which follows the manual of a release still builds, unless the changelog has an upgrade step
# for the name that breaks it. Names that the manual never showed may change.
#
#	scripts/api.sh RELEASE
set -euo pipefail
cd "$(dirname "$0")/.."
release=${1:?name a release}
export CGO_ENABLED=0 GOGC=400

module=$(go list -m)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/cnikit/api/$(go env GOVERSION)-$(git hash-object internal/tools/linters/go.mod)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

write_api() { "$work/apidiff" -m -w "$1" "$module" 2>&1 | sed '/^Ignoring internal package/d'; }

# A released API never changes, and reading it means compiling that commit.
save_api() { # COMMIT
	local tree=$work/$1 saved=$cache/$1
	mkdir -p "$tree" "$cache"
	git archive "$1" | tar -x -C "$tree"

	# A command must stay, but its names cannot be imported.
	go -C "$tree" list -f '{{if eq .Name "main"}}- {{.ImportPath}}.{{end}}' ./... | sed "s|^- $module|- .|" >"$saved.ignored"
	(cd "$tree" && write_api "$saved.$$")
	mv "$saved.$$" "$saved.api"
}

toolchain=$(scripts/toolchain.sh)
GOTOOLCHAIN=$toolchain scripts/retry.sh go -C internal/tools/linters mod download
GOTOOLCHAIN=$toolchain go build -C internal/tools/linters -o "$work/" golang.org/x/exp/cmd/apidiff
write_api "$work/head.api"

commit=$(git rev-parse --quiet --verify --short=10 "$release^{commit}") ||
	{ echo "the clone lacks the released commit $release: fetch the whole history (git fetch --unshallow)" && exit 1; }
[ -f "$cache/$commit.api" ] || save_api "$commit"

# It exits with status 0 even if it finds a break.
changes=$("$work/apidiff" -m -incompatible "$cache/$commit.api" "$work/head.api" 2>&1)
changes=$(grep -vF -e 'Ignoring internal package' -f "$cache/$commit.ignored" <<<"$changes" || true)
breaks=$(scripts/breaks.sh "$commit" <<<"$changes")
if [ -n "$breaks" ]; then
	printf 'incompatible with the API that the manual of %s shows:\n%s\n' "$release" "$breaks"
	echo 'keep these names, or give each a step under "Upgrade steps" in CHANGELOG.md'
	exit 1
fi
echo "compatible with the API that the manual of $release shows"
