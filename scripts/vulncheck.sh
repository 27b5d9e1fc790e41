#!/usr/bin/env bash
# Fails if the released programs can reach code with a known vulnerability, or if the database cannot be read. It checks
# the Go and the dependencies of the pins, for each released architecture. VULNDB names another database.
set -euo pipefail
cd "$(dirname "$0")/.."
checker=$PWD/.cache/govulncheck
pins=internal/tools/release/pins

# govulncheck would take an empty directory for a database without advisories.
if [[ ${VULNDB:-} = file://* && -z $(find "${VULNDB#file://}/" -name 'GO-*.json' -print -quit) ]]; then
	echo "vulncheck: VULNDB=$VULNDB has no advisories; name a copy of Go's vulnerability database" >&2
	exit 1
fi

# The checker can parse only the Go that it was built with, and reports on the standard library of the Go that it finds.
GOTOOLCHAIN=$(scripts/toolchain.sh --pinned)
export GOTOOLCHAIN CGO_ENABLED=0
PATH=$(go env GOROOT)/bin:$PATH # one of its calls of go ignores GOTOOLCHAIN
go build -C internal/tools/linters -o "$checker" golang.org/x/vuln/cmd/govulncheck

for arch in amd64 arm64; do
	status=0
	GOOS=linux GOARCH=$arch "$checker" -C $pins ${VULNDB:+-db "$VULNDB"} tool || status=$?
	case $status in
	0) continue ;;
	3) echo "vulncheck: run make pins to get the fixes" >&2 ;;
	*) echo "vulncheck: nothing was checked; if the database is unreachable, set VULNDB to a mirror" >&2 ;;
	esac
	exit "$status"
done
