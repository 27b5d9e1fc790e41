// Package filter adds the nftables rules that the pods and the tunnel of an overlay node need, in a table of its own.
//
// [New] adds the rules to a backend. Use the result in place of that backend:
//
//	tunnel, err := vxlan.New(vxlan.Config{})
//	…
//	backend, err := filter.New(tunnel, filter.Config{Inside: []string{"cni0", "cnikit.5000"}})
//	…
//	err = overlay.Run(ctx, source, backend, options)
//
// # Rules
//
//   - Packets from pods to addresses outside of the cluster get the source address that the node's own packets have: the source of
//     their route in the main table, or else an address of its interface. Pods of all nodes see each other's addresses, and so do the
//     destinations in [Config].KeepSource. Other nodes are outside.
//   - The node accepts packets of the tunnel only from the other nodes of the topology.
//   - Pods cannot send packets of the tunnel, except to other pods.
//   - Packets of the tunnel do not use entries of conntrack, unless the firewall or the NAT of the host needs that; see [Tracking].
//
// The rules apply to IPv4 and IPv6. A packet of the tunnel has its UDP port and its VNI, so other VXLAN networks and other protocols
// can share the port. [Backend.Drops] counts the dropped packets.
//
// While port or VNI change, the rules also cover the [overlay.Parameters] that nodes advertise, up to five pairs besides the
// configured one.
//
// # Order
//
// The rules use sets with the members of the cluster. The rules are written, in one transaction, when the sets are complete,
// so packets are not filtered before the nodes are known. A round accepts a node before it writes its routes, and excludes it
// after it has deleted them. The state in the kernel stays when the program ends. Changes by other programs are repaired within
// about half a second.
//
// While [Backend.Watch] runs, it removes the entries of conntrack that contradict the rules: of flows that left the cluster before
// the masquerading was in force, and of flows that were masqueraded before their destination was a member. TCP and SCTP connections
// that have got an answer stay.
//
// # The firewall of the host
//
// An accept in one table does not undo a drop in another. [Backend.Obstacles] names the chains that drop packets of the network, and
// [Config].AcceptForward adds rules to forward chains with the policy drop. Watch looks at the firewall and the routes every two
// seconds, and less often the more rules and routes it has to read. Tables of iptables-legacy above 8 MB are not read.
package filter
