#!/usr/bin/env bash
# Runs a command so that it can create network namespaces and write to /run. Root can do that already. Anyone else gets
# a user namespace with its own /run, but with the machine's network, so that downloads work.
#
#	scripts/userns.sh COMMAND [ARGUMENT...]
#	scripts/userns.sh --mode       prints how a command would run: root, userns, or none if it cannot
#	scripts/userns.sh --explain    prints the cause of none, and the fix
set -euo pipefail
self=$(cd "$(dirname "$0")" && pwd)/userns.sh
unshare=(unshare --map-root-user --mount "$self" --inside)

privileged() {
	local effective needed=$((1 << 12 | 1 << 21)) # CAP_NET_ADMIN, CAP_SYS_ADMIN
	effective=$(sed -n 's/^CapEff:\t/0x/p' /proc/self/status 2>/dev/null) || return
	(((effective & needed) == needed)) && [ -w /run ]
}

# AppArmor may allow the namespace and deny its capabilities, so use them.
probe() { "${unshare[@]}" unshare --net true; }

mode() {
	if privileged; then
		echo root
	elif probe 2>/dev/null; then
		echo userns
	else
		echo none
	fi
}

explain() {
	local setting name forbids allows
	if [ "$(uname -s)" != Linux ]; then
		echo "Network namespaces need Linux, and this is $(uname -s). Use a virtual machine."
		return
	fi

	echo "Network namespaces need root's capabilities or a user namespace, and neither is available here:"
	probe 2>&1 | sed 's/^/    /' || true
	if [ "$(id -u)" = 0 ] || [ -e /.dockerenv ] || [ -e /run/.containerenv ]; then
		echo "Start the container with: docker run --privileged"
	fi

	for setting in kernel/apparmor_restrict_unprivileged_userns:1:0 kernel/unprivileged_userns_clone:0:1 \
		user/max_user_namespaces:0:10000; do
		IFS=: read -r name forbids allows <<<"$setting"
		if [ "$(cat "/proc/sys/$name" 2>/dev/null)" = "$forbids" ]; then
			echo "To allow user namespaces for all users until the next boot: sudo sysctl ${name/\//.}=$allows"
		fi
	done
}

# Prints the entries of /run that the command depends on. With systemd-resolved, resolv.conf is a link into it.
needed_from_run() {
	local paths
	IFS=: read -ra paths <<<"$PATH"
	paths+=(/etc/resolv.conf "$PWD" "${TMPDIR:-}" "${HOME:-}" "${XDG_CACHE_HOME:-}" "${GOCACHE:-}" "${GOTMPDIR:-}")
	{
		printf '%s\n' "${paths[@]}"
		realpath -q -- "${paths[@]}" || true
	} | sed -nE 's|^/run/([^/]+).*|\1|p' | sort -u
}

replace_run() {
	local new name
	new=$(mktemp -d -p /tmp)
	# shellcheck disable=SC2064 # expand it now, it is local
	trap "rmdir '$new'" EXIT
	mount -n -t tmpfs -o mode=755 tmpfs "$new"

	while read -r name; do
		if [ -d "/run/$name" ]; then
			mkdir "$new/$name"
			mount -n --rbind "/run/$name" "$new/$name"
		elif [ -f "/run/$name" ]; then
			cp "/run/$name" "$new"
		fi
	done < <(needed_from_run)

	mount -n --move "$new" /run
}

case ${1:?name a command} in
--mode) mode ;;
--explain) explain ;;
--inside)
	(replace_run)
	exec "${@:2}"
	;;
*)
	privileged || exec "${unshare[@]}" "$@"
	exec "$@"
	;;
esac
