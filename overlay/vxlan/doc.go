// Package vxlan is a VXLAN reconciler. It keeps the Linux kernel in step with an
// [overlay.Topology]: one device per node, and for each Pod CIDR of each peer one route,
// one neighbor and (per peer) one forwarding entry. All entries are permanent; the device
// does not learn.
//
// Create a backend with [New], and let [overlay.Run] feed it from a source of nodes:
//
//	backend, err := vxlan.New(vxlan.Config{})
//	if err != nil {
//		return err
//	}
//	tracker := overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}}
//	return overlay.Run(ctx, source, backend, overlay.RunOptions{Tracker: tracker})
//
// A program with its own loop, such as a controller, uses [overlay.NewAgent] instead. Both give the backend's targets
// to a [reconcile.Engine], which repairs every difference in place, and run [Backend.Watch], which triggers the engine
// after each kernel event that may be drift.
//
// Wrap the backend with [github.com/cnikit/cnikit/overlay/filter] to add masquerading and protect the tunnel. The
// [design] has an overview and the limits. To replace your own VXLAN code, see the example of a controller, and
// [Port an existing network].
//
// # State in the kernel
//
// The tunnel address of a node in a Pod CIDR is the network address of that CIDR
// (10.1.2.0 in 10.1.2.0/24), which IPAM does not assign as long as its subnet is that
// CIDR. The tunnel MAC address is derived from the node's UID, unless [overlay.Node].MAC
// sets one. Every node can therefore compute all addresses of a peer.
//
//   - device: a VXLAN device with the node's tunnel MAC address on the link that has
//     the node's own underlay address, without learning and without an IPv6 link-local
//     address. That link may be the loopback: the host's routes lead to the peers. The MTU
//     is 50 bytes less than the MTU of these paths (70 over IPv6), and follows it.
//   - listener: a second device, while the node advertises another port or VNI than
//     the configured ones.
//   - addresses: the node's own tunnel addresses, /32 and /128, on the device.
//   - sysctls: forwarding, for the families in use, and no strict reverse path filter
//     on the device.
//   - neighbors: they map a peer's tunnel address to its MAC address.
//   - forwarding entries: they map a peer's MAC address to its underlay address, and to
//     the port and VNI that it advertises.
//   - routes: a peer's Pod CIDR via its tunnel address, with the own tunnel address as
//     source; or, for a peer on a direct path, via its underlay address without a
//     tunnel. The route has the MTU of the peer or of the path to it, if that is smaller
//     than the own MTU. Each of [Config].PodRanges has a blackhole route.
//
// Each IPv4 route has a metric of its own, see [Metric]. The families are independent
// of each other: a node without IPv6 Pod CIDRs does not have IPv6 state. Both families
// run over an IPv4 or an IPv6 underlay; all nodes use the same one. IPv4 routes don't share
// the IPv6 next hop to save a neighbor entry, because a host without IPv6 would lose IPv4 too.
//
// A peer on a direct path must be on the same link. Direct IPv6 routes need an IPv6 address on both nodes, and the
// underlay's link-local address. If the node's address is on a loopback or dummy interface, all traffic is tunneled.
// Path, address, uplink and MTU change in place, but another underlay family needs a new device.
//
// Narrower routes win over the blackhole of a pod range, such as flannel's during a migration, and so does the host's
// own route to the whole range. Neighbors don't count toward gc_thresh, because they are permanent.
//
// Behind NAT the device sends from the node's private address. The NAT must translate
// one public address to it in both directions, and keep the destination port. A host that
// holds its public address sends from it even within its site.
//
// # MTU
//
// The MTU of a path is the smallest of the route's mtu, its links' MTUs and, over IPv6, their net.ipv6.conf.LINK.mtu.
// Unless [Config].MTU is set, the device follows these rules:
//
//   - If paths differ, the MTU stays while it fits at least one peer exactly. Otherwise it follows the widest path.
//   - If a route is withdrawn, loses next hops or gives way to the default route, the earlier path counts until the
//     route returns, one of its links is deleted, or the program restarts.
//   - Without peers, the last peer's path counts, or else the link with the node's address.
//   - With the address on the loopback and no route yet, an existing device keeps its MTU, and a new one follows the
//     narrowest NIC.
//   - The kernel limits the MTU to that of the link with the address, so give a dummy interface the MTU of the uplinks.
//   - With IPv6 pods the MTU is at least 1280. On a narrower path, an IPv4 underlay fragments the tunnel's packets, and
//     an IPv6 underlay loses them, with a warning.
//
// If a fixed MTU is too large for a path, an IPv4 underlay fragments. Over IPv6, the routes get the path's MTU.
//
// If a router of an IPv6 underlay answers "packet too big", the routes to that peer get the reported MTU within two
// seconds. They keep it for an hour after the kernel has forgotten it, unless the program restarts, or the peer's
// address or uplink changes. Meanwhile, an advisory names the peer. An oversized packet to a hostPort or NodePort on a
// peer's tunnel address also lowers the learned path MTU for a while.
//
// # Cost
//
// A changed node costs one route lookup besides its writes. A resync looks up 256 peers, and a change to an uplink or a
// routing rule all of them. Another program's change causes a dump of that kind of entry; a change to the device or a
// lost event causes a dump of all kinds.
//
// # Changing port or VNI
//
// A node sends with the [overlay.Parameters] that the receiver advertises. After a
// restart with new values it keeps its earlier device as long as any node advertises
// the earlier values, and for [Config].Linger after it has seen the last one change. So
// nodes can change one by one, and back: start the backend, wait for [Backend.Essential],
// and advertise [Backend.Tunnel].
//
// The earlier device is renamed, for example to v5000p4789. Meanwhile, firewalls must accept both ports, and forward
// from the renamed device. If the new port is taken, the earlier device keeps working. A node keeps devices for at most
// five other combinations of port and VNI. Before Linux 6.2, a node that changes is cut off until its routes are
// rewritten.
//
// By default the VNI is a part of the device's name and alias. The backend then recognizes the earlier device by its
// tunnel address and its route protocol, so change neither together with the VNI. The device records that protocol in
// an alternative name (Linux 5.5). An older release's device is known by its routes or neighbors, so it stays if it
// has never had a peer in its tunnel.
//
// # Ownership
//
// The device is marked by its alias. The backend owns all state on it, and removes
// unknown state. It owns the routes that have its protocol and lead to its device (or
// are direct or blackhole routes with its metric). It never changes or deletes other state: the
// error of a key names a foreign link or route that conflicts with it, and
// [Backend.Describe] lists other causes of lost packets. [Backend.Cleanup] removes
// the marked state. Two backends in one namespace need different devices and route
// protocols, or they delete each other's routes, and different VNIs unless their underlays
// have different IP families. Each needs its own engine, because their targets have the same names.
//
// # Taking over a device
//
// A VXLAN device without an alias becomes the backend's if it has the configured name and
// the node's MAC address. If that address is [overlay.TunnelMAC] of the node's UID, the
// backend made the device, and may recreate it. Any other is taken only if it can be kept:
// it must have the configured VNI and port, and the node's underlay family. It must not have
// any of these options of "ip link": group, external, gbp, proxy, rsc, l2miss, l3miss, ttl,
// tos, maxaddress, master and, over IPv6, udp6zerocsumrx. Otherwise the device's target
// fails, and names the option. Such a device is never recreated to make it fit, because nodes
// that still run its former owner depend on its settings.
//
// The backend changes the local address, the underlay link, learning and the MTU in place.
// Settings that it doesn't know, such as df, last until the device is next created. On a
// node with its own MAC address, a tunnel address with a subnet mask counts as present and
// stays, because replacing it would lose packets. All other addresses, neighbors and
// forwarding entries are replaced by those above.
//
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#vxlan
// [Port an existing network]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/port-a-network.md
package vxlan
