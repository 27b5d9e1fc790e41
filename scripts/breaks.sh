#!/usr/bin/env bash
# Reads apidiff's incompatible changes since a release, and prints those that we may not make: the release's manual shows
# the name, and the changelog has no upgrade step for it. It works on the clone in the current directory.
#
#	scripts/breaks.sh RELEASE <CHANGES
set -euo pipefail
release=${1:?name a release}

# Prints a regular expression for the name that a change affects, as a page or a program would write it. It fails for a
# line of unknown form.
pattern_of() { # CHANGE
	local package='^- package [^/]+/[^/]+/[^/]+/([^:]+): '
	local name='^- \./([^.]*/)?([^./]+)\.[(*]*([A-Za-z0-9_]+)(\[[^]]*\])?\)?(\.([A-Za-z0-9_]+))?[:,] '

	if [[ $1 =~ $package ]]; then
		echo "\\b${BASH_REMATCH[1]}\\b"
		return
	fi

	[[ $1 =~ $name ]] || return 1
	local qualifier=${BASH_REMATCH[2]} type=${BASH_REMATCH[3]} member=${BASH_REMATCH[6]}

	# A method that is added to an interface breaks those who implement it.
	if [[ -z $member || $1 = *": added"* ]]; then
		echo "(\\b$qualifier\\.|\`)$type\\b"
	else
		echo "[.\`]$member\\b|\\b$member:"
	fi
}

in_manual() { # PATTERN
	local status=0
	git grep -qE -e "$1" "$release" -- README.md 'docs/*.md' 'examples/*.md' '*/example*_test.go' || status=$?
	[ "$status" -le 1 ] || exit "$status"
	return "$status"
}

# The steps that the release already had are about earlier changes.
released_changelog=$(git show "$release:CHANGELOG.md")
steps=$(awk '/^###? / { inside = /^### Upgrade steps/ } inside' CHANGELOG.md)
steps=$(grep -vxFe "$released_changelog" <<<"$steps" || true)

while IFS= read -r change; do
	if ! pattern=$(pattern_of "$change"); then
		echo "$change"
	elif in_manual "$pattern" && ! grep -qE -e "$pattern" <<<"$steps"; then
		echo "$change"
	fi
done
