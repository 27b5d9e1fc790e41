#!/usr/bin/env bash
# Runs the lab, in a user namespace if the caller is not root.
#
#	scripts/lab.sh BIN [FLAG...]
#	scripts/lab.sh --check [FLAG...]     only fails if the lab could not run, which is worth knowing before the build
set -euo pipefail
cd "$(dirname "$0")/.."
mode=$(scripts/userns.sh --mode)
as_root="sudo env \"PATH=\$PATH\" make lab${2:+ LABFLAGS='${*:2}'}"

check() { # FLAG...
	local lasting=' --?(keep|down)(=true)? '
	if [ "$mode" = none ]; then
		echo "The lab cannot run here."
		scripts/userns.sh --explain
	elif [[ $mode = userns && " $* " =~ $lasting ]]; then
		echo "-${BASH_REMATCH[1]} needs root, because a lab in a user namespace ends with its command."
	else
		return 0
	fi

	[ "$(id -u)" = 0 ] || [ "$(uname -s)" != Linux ] || echo "To run it as root: $as_root"
	return 2
}

if [ "$1" = --check ]; then
	check "${@:2}" >&2
	exit
fi

lab=("$1/cnikit-lab" -bin "$@")
[ "$mode" != root ] || exec "${lab[@]}"

# No later run could find the agents of a killed lab, so they end with its PID namespace. A container may forbid one.
own_pids=(unshare --pid --kill-child --mount-proc)
scripts/userns.sh "${own_pids[@]}" true 2>/dev/null || own_pids=()
scripts/userns.sh "${own_pids[@]}" "${lab[@]}"

help=' --?h(elp)? '
[[ " $* " =~ $help ]] || echo "The lab ran in a user namespace. Root would add the eBPF extension: $as_root"
