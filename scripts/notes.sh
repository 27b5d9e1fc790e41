#!/usr/bin/env bash
# Prints the entry of a version in CHANGELOG.md, with links that start at URL. A candidate such as
# v0.1.0-rc.1 has the entry of v0.1.0, whose heading may still say "not yet tagged".
#
#	scripts/notes.sh VERSION URL
set -euo pipefail
cd "$(dirname "$0")/.."
version=${1%%-*}

entry=$(awk -v version="$version" '/^## / { inside = $2 == version } inside' CHANGELOG.md)
if [ -z "$entry" ] || [[ $1 = "$version" && ${entry%%$'\n'*} = *"not yet tagged"* ]]; then
	echo "notes: CHANGELOG.md lacks a finished entry for $version; give it the heading \"## $version (DATE)\"" >&2
	exit 1
fi
sed -E -e 1d -e "s|\]\(([^):#][^):]*)\)|]($2/\1)|g" <<<"$entry"
