// Package routed builds an [overlay.Backend] from a description of its tunnel. You say which device a node has and
// through which gateway it reaches a peer. The backend keeps the kernel in that state, with the code that the VXLAN
// backend uses for its addresses, neighbors and routes. Start with [New].
//
// # State
//
//   - Each Pod CIDR of a peer has a route in the main table. The backend owns the routes that have
//     [Config].RouteProtocol as their protocol and metric, and never replaces or deletes another one. It changes
//     a route in one step.
//   - The node forwards packets in the families of its Pod CIDRs. Cleanup leaves that on, because other programs may
//     depend on it.
//   - The device, if there is one, has the backend's name in its alias, a loose reverse path filter, and
//     [Config].MTU or else the underlay's MTU less the overhead. It holds the network address of each Pod CIDR of the
//     node; the first of each family is the source of the routes. The backend owns its addresses, its permanent
//     neighbors and, on VXLAN, its permanent forwarding entries for unicast addresses.
//
// Watch reports changes by other programs at once, and the engine restores a deleted device with all its entries.
// The backend works in the network namespace of the thread that first runs it, and is an [io.Closer]. Its
// description has Contradicted, so stored nodes don't overwrite newer state while their source is down.
//
// # A topology without pods
//
// You can build an [overlay.Topology] yourself, and pass it to the backend's SetTopology. List a node's tunnel IP among
// its PodCIDRs as a /32 or /128: the local node's device then gets that address, and a peer gets a route to it.
//
// SetTopology fails, and changes nothing, if the local node has no prefix, or one with host bits or in IPv4-mapped
// form. With a device, the node also needs its Underlay, and a MAC address if the device uses it.
//
// An unusable peer never fails SetTopology. The backend leaves it out, and the description's Problems name it. That
// applies to a peer without a prefix, or with one that has host bits or belongs to another node. A prefix in
// IPv4-mapped form or without a usable gateway is left out alone. A peer needs an Underlay and a MAC address only for a
// forwarding entry, that is, if [Config].NextHop returns a MAC address for a VXLAN device.
//
// # Taking over a device
//
// With [Config].Adopt, the backend keeps a device that another program has created, and then treats it as its own.
// So it removes the addresses, permanent neighbors and forwarding entries that the topology doesn't call for. IPv6
// link-local addresses, dynamic entries and the forwarding entries for flooding stay. So does a tunnel IP with a subnet
// mask, which counts as present, because replacing it would lose packets. If that address disappears, as in a reboot,
// it returns as a /32 or /128. [Port an existing network] has the whole procedure.
//
// # Limits
//
//   - It writes only to the main table, and its routes have no encapsulation of their own, as SRv6 or MPLS need.
//   - The backend replaces the device when [Config].Device returns other settings, which interrupts the tunnel for a
//     moment. It doesn't notice if another program changes settings of the device's kind, as "ip tunnel change" does.
//   - It ignores the port, VNI and MTU that peers advertise, so all nodes need the same tunnel.
//   - Packets for a Pod CIDR without a route follow the node's other routes. An encrypted tunnel needs a wrapper that
//     drops them.
//   - With a device, all peers are reached through it, whatever their [overlay.Path]. The MTU doesn't follow narrower
//     paths to single peers.
//   - Each change of a node calls [Config].NextHop for all peers. Only the difference is written to the kernel.
//
// [Port an existing network]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/port-a-network.md
package routed
