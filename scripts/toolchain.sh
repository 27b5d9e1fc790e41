#!/usr/bin/env bash
# Prints the value of GOTOOLCHAIN for a build that may need another Go than the installed one. If the user's GOTOOLCHAIN
# names a version, that wins, because it may be the only one that they are allowed to download.
#
#	scripts/toolchain.sh            for a nested module: by default auto
#	scripts/toolchain.sh --pinned   for the released programs: by default the Go of the pins
set -euo pipefail
cd "$(dirname "$0")/.."
pins=internal/tools/release/pins
setting=$("${GO:-go}" env GOTOOLCHAIN)

if [ "${1:-}" != --pinned ]; then
	if [[ $setting = go* ]]; then echo "$setting"; else echo auto; fi
	exit
fi

pinned=$(sed -n 's/^go /go/p; s/^toolchain //p' $pins/go.mod | tail -n 1)
used=$pinned
if [[ $setting = go* ]]; then
	used=$("${GO:-go}" -C $pins env GOVERSION) # a suffix such as +auto may still select the pinned one
	used=${used%% *}
fi

[ "$used" = "$pinned" ] || echo "using $used instead of the pinned $pinned, because GOTOOLCHAIN=$setting" >&2
echo "$used"
