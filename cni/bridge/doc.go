// Package bridge is a CNI plugin that attaches containers to a Linux bridge on the node: each container gets one end of
// a veth or netkit pair, and the other end is a port of the bridge. The plugin can make the bridge the gateway of the
// containers. An IPAM plugin assigns the addresses.
//
// Pass the handler of [Plugin] to [cni.Main]. Set Delegates to build an IPAM plugin into the same executable:
//
//	p := bridge.Plugin()
//	p.Delegates = cni.Executors{cni.Builtin{"cnikit-ipam": ipamplugin.Plugin().Handler()}, cni.Exec{}}
//	cni.Main(p.Handler())
//
// The [reference] lists the keys of [Config], which have the same meaning as in the reference plugin "bridge". An
// "ipam" object that lacks only its type is refused; the reference plugin ignores it. Unknown keys are ignored; an ADD
// logs a warning if a key looks like a known key.
//
// # ADD
//
// ADD configures everything while the container's link has no carrier, and sets the node's end up last: packets do
// not pass before addresses and routes are complete. An IPAM plugin that may send packets through the container's
// interface, as dhcp does, runs when the interface is up and connected; these are all IPAM plugins but cnikit-ipam,
// host-local and static. On a bridge with a spanning tree, ADD waits until the port forwards, half a minute by default.
// The new addresses are then announced to the bridge, so that neighbors update their entries. With IPv6, hairpin mode
// begins after that: the container would log its own announcement as an address conflict.
//
// If the configuration has a readyFile, and a node agent with package cni/repair guards the network, ADD also binds the
// container's MAC address and IPs to its port, and turns unicast flooding off there. Without such an agent, the
// containers on a bridge can take each other's traffic, as with the reference plugin.
//
// A failed ADD undoes all its changes, and removes the bridge if no ADD has succeeded on it before. There are three
// exceptions. Forwarding stays enabled, because the whole node shares it. The settings that depended on an address that
// forceAddress replaced are lost, see [Config.ForceAddress]. Gateway addresses on an existing bridge stay if several
// ADDs that need them fail together.
//
// ADD for a container and interface that are already attached is refused, also from another network namespace: run DEL
// first. ADD replaces the remains of an ADD that was killed, and the link of a container that died.
//
// After other plugins in a chain, the plugin adds its interfaces, addresses and routes to the previous result. It
// drops the entries of the plugin loopback, because later plugins take the first interface for the bridge. An existing
// interface named CNI_IFNAME is an error, as the specification requires.
//
// The container's interface has the MAC address that the runtime requests, in the order of the reference plugin:
// runtimeConfig.mac, args.cni.mac, MAC in CNI_ARGS. A container with IPv6 addresses from the IPAM plugin does not
// accept further addresses from router advertisements.
//
// # DEL and GC
//
// DEL needs neither the namespace nor the previous result: the name of the node's end is derived from container ID and
// interface name. DEL deletes the interfaces that this plugin created for the same network. It also deletes the
// interfaces of the plugin that served the network before, if the previous result names them or they are ports of the
// bridge. The address is released after the interface or the namespace is gone, also when another step fails; only
// dhcp runs first, because it sends its release through the interface.
//
// The bridge and its gateway addresses stay, so that they do not change with the last container; [Cleanup] removes them
// when a node is retired. GC deletes the interfaces of attachments that are not in the runtime's list. Ownership is
// recorded in link aliases: "cnikit:NETWORK:CONTAINER:INTERFACE" on the node's end of a pair and "cnikit:bridge" on a
// bridge, followed by ":new" until the first ADD succeeds; `ip link` shows them.
//
// Masquerading and the check of source MAC addresses are elements in two nftables tables, cnikit_masquerade and
// cnikit_macs, with the attachment as comment. DEL and GC remove them also when the configuration has changed.
//
// # CHECK and STATUS
//
// CHECK verifies the container's interface, addresses and routes, the port, the bridge, its gateway addresses and the
// firewall rules, and calls the IPAM plugin. MAC addresses may have changed, unless macspoofchk has cut the container
// off for it. STATUS calls the IPAM plugin, and returns code 50 when the bridge or the kernel would make every ADD
// fail; the [reference] lists the causes.
//
// STATUS can check addresses and forwarding only for the ranges of cnikit-ipam and host-local.
//
// If a node agent maintains the connections to other nodes, STATUS can include its state. With [Config.ReadyFile] it
// returns code 50 while the agent has not reported since the node started, or reports that it is not ready, with the
// agent's reason as the message; with [Config.TunnelDevice] when that interface is missing or down. A kubelet shows the
// message in the Node's Ready condition. STATUS does not fail only because the agent is not running. The other commands
// ignore both keys, so that an outage of the overlay does not make a promised ADD fail, and DEL always works. STATUS
// requires CNI 1.1.0: with a runtime of an older version the keys have no effect, unless [Config.AddNeedsReady] extends
// them to ADD.
//
// # Addresses in use
//
// Leases can be lost, and don't cover the containers of a former network. ADD therefore skips an address from the IPAM
// plugin that is in use by:
//
//   - a container on the same bridge, and with vlan, in the same VLAN;
//   - a container on another bridge that has an address in the subnet, if the node is the gateway and both bridges are
//     in the same VRF or in none;
//   - the node itself or a container that it has a route to, as with ptp, if the node is the gateway.
//
// Containers on a bridge without an address in the subnet don't count, so isolated networks can share addresses.
// Neither do hosts behind an uplink, though enabledad finds those for IPv6. The check, [netif.Namespace.Holders], needs
// Linux 4.20 and costs three requests for each port of another plugin. You can delete its cache,
// /run/cnikit/netns-*.ports, at any time.
//
// If the node routes the subnet to the bridge of a former network, each new container gets a route of its own, which a
// DEL with prevResult removes. Containers on the two bridges cannot reach each other.
//
// DEL and GC flush the conntrack entries of the containers that they remove, so that their flows don't reach the next
// owner of an address. They take the addresses from prevResult, the namespace, the ipMasq rules, or leases in the
// format of host-local. A flush matches by address alone, so it needs a gateway or ipMasq, and spares addresses in use.
//
// Since Linux 6.12 the kernel finds these entries itself. On older kernels each DEL dumps the table, which takes 10 ms
// of CPU or more. So does the DEL of an IPv6 container on the many kernels that invert a filter for IPv6 addresses. To
// detect these, DEL creates and deletes an entry in the discard range 100::/64, which a flow log may show.
//
// # Segments
//
// With [Config.Segment], the bridge is that of a layer 2 segment, which a node agent with package
// overlay/agent/segments keeps. ADD takes the MTU from it, and fails with code 11 while it is missing or down. Before
// the node's end becomes a port, it gets the bridge's link group, an alternative name that records the segment, and
// neither ARP nor IPv6. The agent's rules thus cover its first frame, and the agent can put it back if the bridge is
// deleted.
//
// The plugin changes nothing else on the node, and leaves conntrack alone. It doesn't look for addresses in use,
// because most of a segment is on other nodes. DEL, GC, CHECK and STATUS need neither the agent nor the key "bridge".
// Give each segment a network name of its own, because GC and the IPAM plugin's leases go by that name.
//
// # Netkit
//
// As in Cilium's L2 mode, the primary end of a netkit pair stays on the node, so containers cannot touch its eBPF
// programs. Unlike Cilium's, these pairs pass packets without a program, and clear fwmarks in both directions.
//
// # Several ranges
//
// The ranges of one range set in "ipam" form one network: the node routes between them, ipMasq keeps the source
// address, and portIsolation doesn't apply. A container without a default route gets routes to the other ranges. The
// bridge gets a range's gateway with its first container and, unlike the reference plugin, keeps the other gateways
// even with forceAddress.
//
// After you add a range, running containers reach it by their default route, and ipMasq masquerades that traffic. After
// you remove one, its gateway stays until an agent removes it, or forceAddress if it is older than the other gateways.
// ADD warns about it, and without forceAddress fails if it has to add a gateway next to it. A further address for a
// service of the host is no conflict, if it is a /32 beside a gateway that the bridge has, or in that gateway's subnet.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md
package bridge
