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
//   - The device, if there is one, has the backend's name in its alias, the underlay's MTU less the overhead, and
//     a loose reverse path filter. It holds the network address of each Pod CIDR of the node, which is the source of
//     the routes. The backend owns its addresses and its permanent neighbors.
//
// Watch reports changes by other programs at once, and the engine restores a deleted device with all its entries.
// The backend works in the network namespace of the thread that first runs it, and is an [io.Closer]. It is also an
// [overlay.ComparingBackend], so stored nodes don't overwrite newer state while their source is down.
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
package routed
