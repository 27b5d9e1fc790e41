#!/bin/sh
# Makes a guest look like a user's machine, and runs a command there.
#
#	machine.sh bare|docker|laptop PROGRAM [ARGUMENT...]
set -eu
kind=$1
shift

# The defaults of systemd and of the distributions. New network namespaces inherit the IPv4 settings.
mount --make-rshared /
mkdir -p /dev/net /dev/shm
[ -e /dev/net/tun ] || mknod -m 666 /dev/net/tun c 10 200
[ -e /dev/loop-control ] || mknod -m 660 /dev/loop-control c 10 237
ln -s /proc/self/fd /dev/fd
ln -s /proc/self/fd/0 /dev/stdin
ulimit -H -n 524288
ulimit -l 8192
sysctl -q net.ipv4.conf.default.rp_filter=2 net.ipv4.conf.default.promote_secondaries=1 \
	net.ipv4.conf.default.accept_source_route=0 net.core.default_qdisc=fq_codel \
	fs.protected_hardlinks=1 fs.protected_symlinks=1 fs.protected_regular=2 fs.protected_fifos=1 kernel.pid_max=4194304

if [ "$kind" != bare ]; then # on Ubuntu, which also sets rp_filter for all interfaces
	modprobe br_netfilter
	sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=2
	ip link add docker0 up type bridge
	ip address add 172.17.0.1/16 dev docker0
	iptables -P FORWARD DROP
	iptables -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
fi

# Compiling would take hours here, so it fails at once, with this name in the error.
export GOFLAGS="${GOFLAGS:-} -toolexec=build-on-the-host-with-testenv"

unset CNIKIT_GUEST CNIKIT_GUEST_OUT

if [ "$kind" = laptop ]; then
	modprobe -a wireguard ipip sit # with the last two, every namespace has tunl0 and sit0, as in Docker Desktop
	chmod 666 /dev/net/tun

	# The user gets at the tests, at the programs that they have built, and at the list of skips.
	for dir in "$PWD" "$1" "${XDG_CACHE_HOME:-$HOME/.cache}"/cnikit/testenv/*; do
		while [ -n "$dir" ]; do
			[ ! -d "$dir" ] || chmod o+rx "$dir"
			dir=${dir%/*}
		done
	done
	chmod 777 "${CNIKIT_SKIPS%/*}"

	top=$PWD
	until [ -e "$top/scripts/userns.sh" ]; do top=${top%/*}; done
	exec setpriv --reuid=54321 --regid=54321 --clear-groups "$top/scripts/userns.sh" "$@"
fi
exec "$@"
