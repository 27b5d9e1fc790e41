#!/usr/bin/env bash
# After make has run under sudo, gives the built files and caches back to the user, who otherwise could not build.
# It changes only root's files, and only in a clone or home directory that this user owns.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(id -u)" = 0 ] && [ "${SUDO_UID:-0}" != 0 ] && [ "$(uname -s)" = Linux ] || exit 0

give() { chown --no-dereference --from=0 "$SUDO_UID:$SUDO_GID" "$@"; }

restore() { # TOP PATH...
	local top path
	top=$(realpath -m "$1")
	[ "$(stat -c %u "$top" 2>/dev/null)" = "$SUDO_UID" ] || return 0

	for path in "${@:2}"; do
		path=$(realpath -qe "$path") && [[ $path = "$top"/* ]] || continue
		give --recursive "$path"
		while path=${path%/*} && [ "$path" != "$top" ]; do give "$path"; done # root may have created the parents
	done
}

restore . bin .cache

# The sandbox for kind has a root file system, which must stay root's.
shopt -s extglob
mapfile -t go_dirs < <(go env GOCACHE GOMODCACHE GOTELEMETRYDIR)
restore "$HOME" "${go_dirs[@]}" "$(go env GOPATH)/pkg/sumdb" "${XDG_CACHE_HOME:-$HOME/.cache}"/cnikit/!(kind)
