// Package filter adds masquerading to an overlay backend, and lets only other nodes send to its tunnel. Its nftables
// rules live in a table of their own.
//
// [New] adds the rules to a backend. Use the result in place of that backend; it forwards incremental peer changes
// and the description:
//
//	tunnel, err := vxlan.New(vxlan.Config{})
//	…
//	backend, err := filter.New(tunnel, filter.Config{Network: "pods"})
//	…
//	err = overlay.Run(ctx, source, backend, options)
//
// # Rules
//
//   - Packets from pods to addresses outside of the cluster get the source address that the node's own packets have:
//     the source of their route in the main table, or else an address of its interface. Pods of all nodes see each
//     other's addresses, and so do the destinations in [Config].KeepSource. Other nodes are outside. The host's own
//     SNAT and MASQUERADE rules come first, but its ACCEPT exempts nothing.
//   - With [Config].TranslateSources or an encrypted tunnel, connections that enter the tunnel and don't come from pods
//     get the tunnel's address, so that their replies return through it. Otherwise only those from the node's address
//     do, on a node whose uplink has a strict rp_filter, which would drop the replies.
//   - Invalid TCP segments without SYN become untracked if they go from an untranslated client to a pod of another
//     node. The replies bypass this node, and kube-proxy would drop the connection. A backend without a tunnel doesn't
//     get this rule, because its packets would pay for another hook.
//   - The node accepts tunnel packets only from the other nodes of the topology: from their public addresses, and
//     within its own site also from their private ones. It accepts them only at the addresses that they send to.
//   - Pods cannot send tunnel packets, with any source address, except to other pods. Others that the host routes for,
//     such as Docker's containers, cannot send them to nodes. Nor can a Service lead packets from another port there.
//   - If the tunnel is Authenticated and Encrypted, packets with the source of a remote pod must arrive through its
//     device, and those of a local pod from that pod's link. Destinations that see pod IPs, such as the node's own
//     addresses with [Config].SkipMasquerade, are exempt, because pods reach them outside of the tunnel.
//   - VXLAN packets use no conntrack entries, unless the host's firewall or NAT needs them; see [Tracking].
//
// The rules apply to IPv4 and IPv6. [Backend.Drops] counts the dropped packets.
//
// # Backends
//
// The [overlay.Packets] in the backend's description define which packets belong to the tunnel:
//
//   - With a port and a VNI they are VXLAN. Other VXLAN networks and other protocols can share the port.
//   - With only a port, every datagram to it belongs to the tunnel. Pods then cannot reach that port outside of the
//     cluster either, even to answer a client, so choose one outside the ephemeral range.
//   - A tunnel that is [overlay.Description].Authenticated, as WireGuard is, protects itself: all hosts and pods may
//     send to its port. Masquerading does not give that port to a pod's packets for other nodes. The same goes for
//     [overlay.Description].SecondPort.
//   - With a protocol, as for IPIP or GRE, every packet of it belongs to the tunnel. The node then can't use that
//     protocol with other hosts, and pods can use it only with each other, even if the tunnel is Authenticated.
//   - Without any of these and without an overhead, the backend does not have a tunnel, and the rules only masquerade.
//   - With only an overhead, New returns an error. [Config].SkipSources accepts that such a tunnel is open to all hosts
//     and pods.
//
// New fails for a backend that has an overhead but no Packets, unless [Config].SkipSources is set.
//
// The rules also cover the [overlay.Parameters] that nodes advertise, up to five besides this node's. Another port
// without a VNI is blocked only for packets from pods to node IPs.
//
// # Links of pods
//
// The table has a set of the links that do not lead to pods, and the rules drop tunnel packets from all other links.
// So they apply to a new pod's first packet, even while the program is down. A plugin only has to give its link a
// [netif.Owner] alias for [Config].Network before it sets the link up.
//
// For each link, the first matching rule decides whether it is in that set, called uplinks:
//
//   - No, if it is in [Config].Inside, is the backend's device, has the network's alias, or belongs to a segment of
//     package overlay/agent/segments. The rules leave the frames within a segment alone.
//   - Yes, if it is hardware, is the loopback, or has the node's address.
//   - No, if one of its ports has the alias, or if it has an address in one of the node's pod CIDRs.
//   - No, if it has no global address and is a bridge without ports, or a veth, netkit or tap that is down.
//   - Yes otherwise.
//
// A link that is newer than the set counts as a pod's. If it delivers a node's datagram and the route to that node
// leads through it, the kernel adds it to the set learned_uplinks. A new uplink thus works while the program is down,
// unless routing is asymmetric or the kernel lacks nft_fib_inet.
//
// The rules see a bridge in place of its ports, so they can't tell pods from nodes if both share a bridge; see the
// [design].
//
// # Beside another network
//
// If this node has no Pod CIDRs, its pods belong to another network. The uplinks are then only hardware, bonds, VLANs
// and the link with the node's address, besides those that the kernel learns. The rules drop forwarded tunnel packets
// only if they are for a node, so that network can still use the port. With [Config].SkipMasquerade and
// [Config].SkipAcceptForward, they affect nothing but the tunnel's port.
//
// # Containers and Services
//
// A node lends its address to the containers and VMs that it masquerades, so the rules also drop these tunnel packets:
//
//   - Those that the host would forward to a node for anybody but a node. Other destinations pass, so a nested cluster
//     such as kind can use the same port and VNI.
//   - Those to an address of the host that nodes don't send to, unless the host reaches its peers through DNAT rules.
//   - Those that come from a bridge with a node's address, although the route to that node leads elsewhere. This rule
//     needs nft_fib_inet. Toward other nodes, it misses a packet that leaves by a link without the node's address.
//   - Those for a node that were first sent to another port, such as a Service's. Reading a conntrack entry turns
//     tracking on for the whole host, so a filter without NAT adds this rule only once the host has an entry.
//
// # Translated sources
//
// The rules masquerade at priority 1000, after iptables (100) and firewalld (110), because a connection keeps its first
// translation. The rules for [Config].TranslateSources come before kube-proxy's instead, so that its connections also
// survive a change of the tunnel. One more rule comes first: a pod that sends from WireGuard's port to a node gets
// another port, or conntrack would pass that node's tunnel packets to the pod.
//
// The sets clients4 and clients6 hold up to 200 ranges of [Config].Clients each, and stay while the program is down.
// The node's own addresses are always translated, since its processes can use the tunnel address anyway. The
// connections of a newly excluded client end at the next scan of the conntrack table, and the pause between two scans
// is about 50 seconds for 100,000 entries. When the tunnel becomes encrypted, an untranslated connection to a pod IP
// survives the scan if the pod sends the next packet, because conntrack then takes the pod for the client.
//
// # Order
//
// The rules use sets with the members of the cluster. The rules are written, in one transaction, when the sets are
// complete, so packets are not filtered before the nodes are known. A round accepts a node before it writes its routes,
// and excludes it after it has deleted them. The state in the kernel stays when the program ends. Changes by other
// programs are repaired within about half a second.
//
// While [Backend.Watch] runs, it deletes the conntrack entries that contradict the rules: those of flows that left the
// cluster before masquerading was in force, and of flows that were masqueraded before their destination joined the
// cluster. TCP and SCTP connections that have seen a reply stay. It also ends the connections that enter an encrypted
// tunnel untranslated, those of clients that [Config].Clients no longer allows, and those whose source address the host
// has lost. It knows only the source addresses that routes have had since Watch began.
//
// # The firewall of the host
//
// An accept in one table does not undo a drop in another. [Backend.Obstacles] names the chains that drop packets of the
// network or redirect the port of the tunnel, and by default the backend adds rules to forward chains with the policy
// drop. Watch looks at the firewall and the routes every two seconds, and less often the more rules and routes it has
// to read. Obstacles does not read tables of iptables-legacy above 8 MB.
//
// Obstacles also reports an IPVS service on the tunnel's port. It doesn't detect one that matches a fwmark or all
// ports, which kube-proxy never creates, or a redirection of the former port while the VXLAN port changes.
//
// The added rules come after the host's own. They accept what pods send, what comes from the tunnel or from other nodes
// and their pods, and the replies. On a link where the host accepts incoming connections, they also accept all other
// packets to pods. On other links, they accept DNAT at the host's addresses, such as to a host port, if the input
// chains would accept the connection from a client that is in no ipset and within all limits. They repeat the bans that
// they can read. [Backend.ForwardFindings] reports what stays closed.
//
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#the-filter
package filter
