#!/usr/bin/env bash
# Summarizes the skips that package testenv has recorded: one line for each reason, with the command that helps.
#
#	scripts/skips.sh MODE <"$CNIKIT_SKIPS"     MODE is that of scripts/userns.sh
set -euo pipefail
cd "$(dirname "$0")/.."
mode=$1

sudo='sudo ' make='sudo env "PATH=$PATH" make'
[ "$(id -u)" != 0 ] || sudo='' make=make

package_of() { # PROGRAM
	case $1 in
	ip*tables* | xtables*) echo iptables ;;
	ss | tc) echo iproute2 ;;
	*) grep -oE "[([:space:]]$1:[a-z0-9-]+" scripts/setup.sh | sed -n '1s/.*://p' || echo "$1" ;;
	esac
}

remedy() { # KIND SUBJECT
	if [ "$(uname -s)" != Linux ]; then
		echo "make test, on Linux"
		return
	fi

	case $1,$mode,$(id -u) in
	program,*) echo "${sudo}apt-get install $(package_of "$2") && make test" ;;
	br_netfilter,*) echo "${sudo}modprobe br_netfilter && make test   # your firewall then filters your bridges too" ;;
	soak,*) echo "$make soak-$2" ;;
	kernel,*) echo "$make soak-middle-datapath soak-oldest-{cnitest,cni,overlay,agent-1,agent-2,rest} KERNEL=newest" ;;
	*,root,*) echo "make test TESTFLAGS=-v, which prints the cause" ;;
	*,0) echo "make test, in a privileged container" ;;
	*) echo "$make test" ;;
	esac
}

skips=$(sort)
echo "Tests that could not run here ($(uname -sr)): $(grep -c . <<<"$skips" || true)"
[ -n "$skips" ] || exit 0

uniq -c <<<"$skips" | sort -rn | while read -r count record; do
	IFS=$'\t' read -r what kind subject <<<"$record"
	printf '%6d need %-42s %s\n' "$count" "$what:" "$(remedy "$kind" "$subject")"
done
