#!/usr/bin/env bash
# The entry point of a node. It keeps systemd and the kubelet from the machine's global settings, then starts systemd.
set -euo pipefail

# Only the sysctls of the node's network namespace stay writable.
mount -o remount,bind,ro /sys
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
/usr/lib/systemd/systemd-sysctl --prefix=/net/ipv4 --prefix=/net/ipv6

# The kubelet insists on these values, and a new boot ID makes a restart look like a reboot.
for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
	kernel/keys/root_max{keys=1000000,bytes=25000000} "kernel/random/boot_id=$(</proc/sys/kernel/random/uuid)"; do
	file=$(mktemp -p /run)
	echo "${setting#*=}" >"$file"
	chmod 644 "$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

# podman gives a restarted node another address.
read -r address _ < <(hostname -I)
flags=/var/lib/kubelet/kubeadm-flags.env
[ ! -e $flags ] || sed -i "s/node-ip=[0-9.]*/node-ip=$address/" $flags

[[ $HOSTNAME = *-control-plane* ]] || rm -rf /images/control-plane # importing them takes time
exec /sbin/init systemd.unified_cgroup_hierarchy=0 SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1
