#!/bin/sh
# dhcp.sh PROGRAM DIRECTORY prepares a node for the reference plugin dhcp: the bridge br0 with a
# DHCP server, and the plugin's daemon on DIRECTORY/s. Run it in a network namespace of its own.
set -e
ip link add br0 address 02:00:00:00:00:01 type bridge
ip addr add 10.88.0.1/24 dev br0
ip link set br0 up
printf '%s\n' 'interface br0' 'start 10.88.0.2' 'end 10.88.0.200' 'lease_file /dev/null' "pidfile $2/udhcpd.pid" \
	'option subnet 255.255.255.0' 'option router 10.88.0.1' >"$2/udhcpd.conf"
busybox udhcpd -f -a 1 "$2/udhcpd.conf" >/dev/null 2>&1 &
"$1" daemon -socketpath "$2/s" >/dev/null 2>&1 &
until [ -S "$2/s" ] && grep -q ':0043 ' /proc/net/udp; do sleep 0.02; done
