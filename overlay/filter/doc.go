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
//   - Packets from pods to addresses outside of the cluster get the address of the node as source. Pods of all nodes see each
//     other's addresses, and so do the destinations in [Config].KeepSource. Other nodes are outside.
//   - The node accepts packets of the tunnel only from the other nodes of the topology.
//   - Pods cannot send to the UDP port of the tunnel, except to other pods.
//   - Packets of the tunnel are not tracked: they do not use entries of conntrack, and no other program translates them.
//
// The rules apply to IPv4 and IPv6. Other VXLAN networks can share the port. If a firewall of the host accepts only new
// connections to the port, it must accept untracked packets, too.
//
// While port or VNI change, the rules also cover the [overlay.Parameters] that nodes advertise, up to five pairs besides the
// configured one.
//
// # Order
//
// The rules use sets with the members of the cluster. The rules are written, in one transaction, when the sets are complete,
// so packets are not filtered before the nodes are known. A round accepts a node before it writes its routes, and excludes it
// after it has deleted them. A flow that begins before its destination is a member stays masqueraded; the range of the whole
// cluster in [Config].KeepSource prevents that. The state in the kernel stays when the program ends. Changes by other programs
// are repaired at once.
package filter
