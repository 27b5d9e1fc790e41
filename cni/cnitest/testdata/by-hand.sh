#!/bin/sh
# by-hand.sh DIRECTORY shows each kind of finding in the reference plugins with calls made by
# hand, without the conformance kit. DIRECTORY has the plugins, v1.10.0 or Debian's 1.1.1. It
# takes root, and works in namespaces of its own. Each heading has the cases and the
# observation to look for.
[ "${INSIDE:-}" ] || INSIDE=1 exec unshare --net --mount --propagation private "$0" "$@"
export CNI_PATH=$1
version=1.0.0
! CNI_COMMAND=VERSION "$CNI_PATH/bridge" </dev/null | grep -q '"1.1.0"]' || version=1.1.0
mount -t tmpfs none /run && mount -t tmpfs none /mnt && mkdir /run/netns && cd /mnt || exit

leases() { ls ipam/net 2>/dev/null | grep '^10' | tr '\n' ' '; }
chains() { iptables -t nat -S 2>/dev/null | grep -c CNI-; }
show() { echo "   $*"; }
title() { # a new node
	printf '\n%s\n' "$*"
	ip -all netns delete; ip link del br0 2>/dev/null; ip link del eth0 2>/dev/null; iptables -t nat -F; iptables -t nat -X; umount /mnt/ipam 2>/dev/null; rm -rf /mnt/*
	ip link set lo up; ip link add eth0 type veth peer name cable; ip addr add 192.0.2.2/24 dev eth0; ip link set cable up; ip link set eth0 up
	ip netns add a; ip netns add b
}
ipam='"ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "dataDir": "/mnt/ipam"}'
bridge='"type": "bridge", "bridge": "br0", "isGateway": true, "ipMasq": true, '$ipam

# call COMMAND CONTAINER KEYS [VARIABLE=VALUE]... calls the plugin that KEYS name first. The result
# of ADD is the prevResult of later calls, unless KEYS have one. $without names a variable.
call() {
	command=$1 container=$2 keys=$3; shift 3
	plugin=$(printf %s "$keys" | grep -o '"type": "[a-z-]*"' | head -n 1 | cut -d '"' -f 4)
	case $command$keys in ADD*|*prevResult*) ;; *) [ ! -s "$container.result" ] || keys="$keys, \"prevResult\": $(cat "$container.result")" ;; esac
	printf '{"cniVersion": "%s", "name": "net", %s}' $version "$keys" | env ${without:+-u "$without"} \
		CNI_COMMAND="$command" CNI_CONTAINERID="$container" CNI_NETNS="/run/netns/$container" CNI_IFNAME=eth0 "$@" "$CNI_PATH/$plugin" >out 2>err
	status=$?
	[ $command$status != ADD0 ] || cp out "$container.result"
	[ $status = 0 ] || show "$plugin $command: exit status $status $(tr -d '\n\t' <out | cut -c 1-150) $(head -c 90 err | head -n 1)"
}
forerun() { # gives a container the interface that a chained plugin works on
	ip link add "port-$1" type veth peer name eth0 netns "$1"; ip link set "port-$1" up
	ip -n "$1" addr add 198.18.1.9/24 dev eth0; ip -n "$1" link set eth0 up; ip -n "$1" route add default via 198.18.1.1
	previous='"prevResult": {"cniVersion": "'$version'", "interfaces": [{"name": "eth0", "sandbox": "/run/netns/'$1'"}], "ips": [{"address": "198.18.1.9/24", "gateway": "198.18.1.1", "interface": 0}]}'
}
delegate() { mkdir bin; printf '#!/bin/sh\necho $CNI_COMMAND >>/mnt/delegated\n%s\n' "$1" >bin/scripted; chmod +x bin/scripted; }
scripted='"type": "bridge", "bridge": "br0", "isGateway": true, "ipam": {"type": "scripted"}'

title "version/echo: asked with 0.4.0, it answers with its newest version"
show "$(echo '{"cniVersion": "0.4.0"}' | CNI_COMMAND=VERSION "$CNI_PATH/bridge" | cut -c 1-24)"
title "protocol/no-command: exit status 0, and no error object"
show "$(CNI_CONTAINERID=a "$CNI_PATH/bridge" 2>/dev/null </dev/null; echo "exit status $?")"
title "protocol/error-version: the error has no cniVersion"
call BOGUS a "$bridge"
title "protocol/optional-variables, del/optional-variables, status/environment: CNI_PATH is demanded"
for command in ADD DEL STATUS; do without=CNI_PATH call $command a "\"type\": \"host-local\", $ipam"; done

title "check/without-addresses: the MAC address of the bridge has changed with its ports; 1.1.1 calls a delegate without a name"
plain='"type": "bridge", "bridge": "br0"'
call ADD a "$plain"; call ADD b "$plain"; call CHECK a "$plain"; call DEL a "$plain"; call CHECK b "$plain" # one of the two
title "del/one-of-two: both interfaces of a container have one iptables chain, and DEL of one fails"
call ADD a "$bridge"; call ADD a "$bridge" CNI_IFNAME=eth1; call DEL a "$bridge" CNI_IFNAME=eth1
title "delegation/gc, gc/frees-addresses, gc/removes-stale: GC with an empty list frees nothing"
call ADD a "$bridge"; ip netns delete a
call GC a "$bridge, \"cni.dev/valid-attachments\": [], \"cni.dev/attachments\": []"; show "leases: $(leases), lines of iptables: $(chains)"
title "gc/tag-key: host-local frees the address of an attachment that cni.dev/attachments alone lists"
call ADD a "\"type\": \"host-local\", $ipam"
call GC a "\"type\": \"host-local\", $ipam, \"cni.dev/attachments\": [{\"containerID\": \"a\", \"ifname\": \"eth0\"}]"; show "leases: $(leases)"
title "ipam/second-add: a second ADD fails, and frees the address of the first"
two='"ipam": {"type": "host-local", "ranges": [[{"subnet": "10.88.0.0/24"}], [{"subnet": "10.89.0.0/24"}]], "dataDir": "/mnt/ipam"}'
call ADD a "\"type\": \"host-local\", $two"; show "leases: $(leases)"
call ADD a "\"type\": \"host-local\", $two" CNI_ARGS="IgnoreUnknown=1;IP=10.88.0.9"; show "leases: $(leases)"
title "del/masquerade: rules stay after DEL without CNI_NETNS"
call ADD a "$bridge"; ip netns delete a; without=CNI_NETNS call DEL a "$bridge" CNI_NETNS=; show "lines of iptables: $(chains)"
title "check/rules-gone: CHECK succeeds without the rules"
call ADD a "$bridge"; iptables -t nat -F; call CHECK a "$bridge"; show "exit status of CHECK: $status"
title "status/code: a missing delegate has code 999"
call STATUS a "$bridge" CNI_PATH=/mnt
title "chaining/behind-another: the result lacks net0 of prevResult"
call ADD a "$bridge, \"prevResult\": {\"cniVersion\": \"$version\", \"interfaces\": [{\"name\": \"net0\"}]}"; show "net0 in the result: $(grep -c net0 out)"

title "add/second-interface: ptp cannot set the route to its gateway twice"
ptp="\"type\": \"ptp\", $ipam"
call ADD a "$ptp"; call ADD a "$ptp" CNI_IFNAME=eth1
title "add/failure-leaves-nothing, delegation/standard-error, delegation/add-error-del, faults/delegate-fails-late, faults/delegate-killed: the delegate gets no DEL, its words are lost, and the interface stays"
delegate 'echo words >&2; echo "{\"code\": 123, \"msg\": \"trouble\"}"; exit 1'
call ADD a "$scripted" CNI_PATH=/mnt/bin; show "the delegate got $(cat delegated); in the container: $(ip -n a -br link show eth0)"
title "add/failure-del: 1.1.1 fails in DEL, too, when ADD has made no rules"
delegate "echo '{\"cniVersion\": \"$version\", \"ips\": [{\"address\": \"198.18.0.6/24\"}], \"routes\": [{\"dst\": \"203.0.113.0/24\", \"gw\": \"192.0.2.99\"}]}'"
call ADD a "$scripted, \"ipMasq\": true" CNI_PATH=/mnt/bin; call DEL a "$scripted, \"ipMasq\": true" CNI_PATH=/mnt/bin
title "faults/delegate-missing: the interface stays"
call ADD a "$bridge" CNI_PATH=/mnt; show "in the container: $(ip -n a -br link show eth0)"

title "faults/host-namespace: ADD reserves an address and makes an interface before it refuses"
call ADD a "$bridge" CNI_NETNS=/proc/self/ns/net CNI_IFNAME=pod0; show "leases: $(leases), on the host: $(ip -br link show pod0)"
title "faults/host-namespace-del: the host's eth0 is deleted"
call ADD a "$bridge"; call DEL a "$bridge" CNI_NETNS=/proc/self/ns/net; show "on the host: $(ip -br link show eth0 2>&1)"
title "faults/recycled-namespace: the interface of b is deleted"
call ADD a "$bridge"; call ADD b "$bridge"; call DEL a "$bridge" CNI_NETNS=/run/netns/b; show "in b: $(ip -n b -br link show eth0 2>&1)"
title "faults/lost-namespace: rules stay"
call ADD a "$bridge"; ip netns delete a; call DEL a "$bridge" CNI_NETNS=/mnt/nowhere; show "lines of iptables: $(chains)"
title "faults/interface-removed: rules stay"
call ADD a "$bridge"; ip -n a link del eth0; call DEL a "$bridge"; show "lines of iptables: $(chains)"
title "faults/interface-renamed: the interface stays, with an address that is free"
call ADD a "$bridge"; ip -n a link set eth0 down; ip -n a link set eth0 name moved0; call DEL a "$bridge"; show "leases: $(leases), in the container: $(ip -n a -br addr show moved0)"

title "faults/state-read-only, faults/state-read-only-status: DEL claims success and the lease stays, STATUS succeeds"
call ADD a "\"type\": \"host-local\", $ipam"; mount --bind ipam ipam; mount -o remount,bind,ro ipam
for command in DEL STATUS; do call $command a "\"type\": \"host-local\", $ipam"; show "exit status of $command: $status, leases: $(leases)"; done
call ADD b "\"type\": \"host-local\", $ipam"
title "faults/state-full: ADD fails, and leaves the interface"
mkdir ipam; mount -t tmpfs -o size=64k none ipam; call ADD b "$bridge"; cat /dev/zero >ipam/filler 2>/dev/null; call ADD a "$bridge"; show "leases: $(leases), in the container: $(ip -n a -br link show eth0)"
title "faults/killed-add: killed between the creation of a lease and the write to it, host-local leaves an empty one, which neither DEL nor GC of the bridge removes"
mkdir -p ipam/net; : >ipam/net/10.88.0.2; call DEL a "$bridge"; call GC a "$bridge, \"cni.dev/valid-attachments\": []"; show "leases: $(leases)"
title "faults/killed-add: 1.1.1, killed before it has set the MAC address of its new bridge, fails in the next ADD, because the address is zero"
ip link add br0 type bridge; ip link add port type veth peer name eth0 netns a; ip link set port master br0; call DEL a "$bridge"
show "$(ip -br link show br0)"; call ADD b "$bridge"
title "faults/killed-del: killed when it has deleted the interface, DEL leaves the rules, and so does the next"
call ADD a "$bridge"; ip -n a link del eth0; call DEL a "$bridge"; call DEL a "$bridge"; show "lines of iptables: $(chains)"

title "add/existing-interface: tap takes the container's eth0 for its own"
ip -n a link add eth0 type veth peer name peer; call ADD a "\"type\": \"tap\", $ipam"; show "exit status of ADD: $status, eth0: $(ip -n a -br addr show eth0)"
device='"type": "host-device", "device": "cable", '$ipam
title "del/never-added, del/repeated: host-device fails without its interface"
call DEL b "$device"; call ADD a "$device"; call DEL a "$device"; call DEL a "$device"
title "faults/interface-renamed: host-device does not return the device"
call ADD a "$device"; ip -n a link set eth0 down; ip -n a link set eth0 name moved0; call DEL a "$device"; ip -n a link del moved0
title "delegation/del-no-namespace: host-device keeps the lease"
call ADD a "$device"; call DEL a "$device" CNI_NETNS=; show "leases: $(leases)"
title "faults/lost-namespace: host-device fails before it releases the lease"
call ADD a "$device"; call DEL a "$device" CNI_NETNS=/mnt/nowhere; show "leases: $(leases)"
title "add/failure-leaves-nothing, faults/delegate-missing: host-device leaves the device in the container"
call ADD a "$device" CNI_PATH=/mnt; show "in the container: $(ip -n a -br link show eth0)"
title "check/route-gone: CHECK of dummy succeeds without the route (needs the kernel module dummy)"
routed() { echo '"ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "dataDir": "/mnt/ipam", "routes": [{"dst": "0.0.0.0/0", "gw": "'$1'"}]}'; }
dummy='"type": "dummy", '$(routed 10.88.0.1)
call ADD a "$dummy"; ip -n a route del default; call CHECK a "$dummy"; show "exit status of CHECK: $status"
title "delegation/undo: ipvlan keeps the lease of an ADD that fails at a route (needs the kernel module ipvlan)"
call ADD a "\"type\": \"ipvlan\", \"master\": \"eth0\", $(routed 192.0.2.99)"; show "leases: $(leases)"

sbr='"type": "sbr"'
title "del/no-namespace: sbr fails without CNI_NETNS"
forerun a; call ADD a "$sbr, $previous"; call DEL a "$sbr" CNI_NETNS=
title "del/leaves-nothing: the routes stay in the other table"
forerun a; call ADD a "$sbr, $previous"; call DEL a "$sbr"; show "main table: $(ip -n a route | wc -l) routes, table 100: $(ip -n a route show table 100 | wc -l)"
title "del/leaves-nothing: bandwidth leaves its queueing disciplines on the node's end"
call ADD a "$bridge"; end=$(ip -brief link show master br0 | cut -d @ -f 1)
bandwidth='"type": "bandwidth", "ingressRate": 8000, "ingressBurst": 80000, "egressRate": 8000, "egressBurst": 80000'
call ADD a "$bandwidth, \"prevResult\": $(cat a.result)"; call DEL a "$bandwidth"; show "$(tc qdisc show dev "$end" | cut -d ' ' -f 2 | xargs)"
title "del/no-namespace-leaves-nothing: tuning keeps a file of the container"
tuning='"type": "tuning", "mtu": 1400, "dataDir": "/mnt/tuning"'
forerun a; call ADD a "$tuning, $previous"; call DEL a "$tuning" CNI_NETNS=; show "files: $(ls tuning)"
title "del/leaves-nothing: tuning does not restore a sysctl"
tuning='"type": "tuning", "sysctl": {"net.ipv4.conf.eth0.arp_filter": "1"}, "dataDir": "/mnt/tuning"'
forerun a; call ADD a "$tuning, $previous"; call DEL a "$tuning"; show "arp_filter: $(ip netns exec a cat /proc/sys/net/ipv4/conf/eth0/arp_filter)"
title "del/one-of-two: DEL of eth1 removes the rules of eth0, and loopback switches lo off"
portmap='"type": "portmap", "runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}'
forerun a; call ADD a "$portmap, $previous"; call DEL a "$portmap" CNI_IFNAME=eth1; show "rules for port 8080: $(iptables -t nat -S | grep -c 8080)"
call ADD a '"type": "loopback"'; call DEL a '"type": "loopback"' CNI_IFNAME=eth1; show "$(ip -n a -br link show lo)"
title "faults/previous-empty, faults/previous-other-version, faults/previous-nonsense: DEL fails, and crashes"
call DEL a "$sbr, \"prevResult\": {}"
call DEL a "$portmap, \"prevResult\": {\"cniVersion\": \"0.4.0\"}"
call DEL a "$portmap, \"prevResult\": {\"cniVersion\": \"$version\", \"ips\": [null]}"
title "check/after-add: 1.1.1 looks for rules of IPv6 that it has not made, and does not replace IFNAME in CHECK"
forerun a; call ADD a "$portmap, $previous"; call CHECK a "$portmap"
tuning='"type": "tuning", "sysctl": {"net.ipv4.conf.IFNAME.arp_filter": "1"}, "dataDir": "/mnt/tuning"'
call ADD a "$tuning, $previous"; call CHECK a "$tuning"
title "concurrency/del-of-one, concurrency/add: calls at once fail (not each time)"
forerun a
for round in 1 2 3 4 5 6; do
	call ADD a "$portmap, $previous"
	for i in 1 2 3 4 5 6; do (mkdir -p $i; cp a.result $i; cd $i && call DEL a "$portmap") & done; wait
done
