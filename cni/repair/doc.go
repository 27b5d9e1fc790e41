// Package repair lets a node agent repair the interfaces of running pods. A plugin exits after its ADD, so nothing else
// restores them when a network manager removes an address or takes a link down. Start with [NewKeeper].
//
// The keeper finds the pods of a network by the aliases of their interfaces, see [netif.Owner]. It
//
//   - restores the bridge of [github.com/cnikit/cnikit/cni/bridge], with its gateway addresses, routes, forwarding,
//     modes and ports;
//   - turns on that bridge's options nf_call_iptables and nf_call_ip6tables, which Services need;
//   - keeps the pods on the bridge from taking each other's traffic, see below;
//   - restores the host-side links of [github.com/cnikit/cnikit/cni/ptp] pods, with their gateway addresses, routes and
//     forwarding, and makes them answer ARP if their plugin did not, see [netif.Interface.AnswerARP];
//   - keeps an unreachable route for each Pod CIDR, see below;
//   - removes the gateways and routes of Pod CIDRs that the node no longer has, which cuts off their pods;
//   - gives running pods the conflist's MTU, whichever plugin has set the alias of their links.
//
// It does not change the other settings of other plugins, a bridge of another program, or the link of an unfinished
// ADD. It does not store anything: the conflist, the leases and the pods' namespaces have the facts after a restart.
// For the reference bridge plugin, it only changes the MTU, protects the pods' ports and warns about faults.
//
// [Keeper.Findings] runs STATUS of our bridge or ptp in the agent's process, because a failure takes the node out of
// service. It leaves out the delegates and the agent's own readiness, and costs a few netlink requests.
//
// To restore a lost ptp route after a restart, it takes the pod IP from the leases of ipam/plugin or host-local.
// Without a lease it takes the pod's only address of that family in the node's ranges, and warns if there are several,
// or none, as when a sandbox such as gVisor has moved them out of the namespace.
//
// Add the targets of a [Keeper] to an engine, and run [Keeper.Watch] beside it. Call [Keeper.SetPodCIDRs] when the Pod
// CIDRs of the node are known or change, and write the conflist once [Keeper.Essential] has converged. Then pass the
// conflist to [Keeper.SetConflist]. When you uninstall the network, call [Keeper.Cleanup].
//
// # Neighbors on a bridge
//
// The keeper pins each pod's MAC addresses to its port, and stops the bridge from flooding unicast frames to it. Its
// nftables table "bridge cnikit_neighbors_NETWORK" drops a pod's claims to the addresses of the gateway and of other
// pods. While that table exists, the bridge plugin protects a new pod itself, if its configuration has a readyFile. The
// [reference] has the rules and their limits.
//
// The pinned addresses include a VM's, and one that a chained plugin sets; "bridge fdb" shows them as sticky. On a
// bridge with an uplink only the address of the pod's own interface is sticky, because a single frame would otherwise
// take a host's address for good. The table protects the node's Pod CIDRs and every other address of the gateway or a
// pod, including the link-local one of its MAC address. It also drops frames with two VLAN tags, which could hide a
// claim. Its rules apply only to ports in one interface group, so other ports ignore a leftover table.
//
// When a pod is gone, another may already be using its MAC addresses, as a restarted VM does. The keeper then deletes
// the node's neighbor entries for the addresses that the bridge doesn't know, and asks for the IPs that may have moved
// to one, so that the bridge learns their new port.
//
// A port is a pod's if it has an owner's alias, or leads to a namespace with a leased IP. If the conflist has another
// project's plugin, a name that begins with "veth" also counts. All other ports stay as they are.
//
// # Unreachable routes
//
// ptp routes only the IPs of running pods, and a bridge does not exist before the node's first pod. Packets for a
// deleted pod would follow the node's default route, outside the tunnel and unmasqueraded, and loop if the router knows
// the Pod CIDR. With an unreachable route, their senders get an ICMP error instead.
//
// The routes have the protocol 157, and a metric above 2^30 that depends on the network's name. So any ordinary route
// to the same Pod CIDR wins, such as the bridge's, even over a leftover. A Pod CIDR gets no such route while it
// overlaps another network on one of the host's links, or contains the host's gateway, because the host would lose its
// neighbors there. Nor does it get one if the bridge is not the pods' gateway.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md#neighbors-on-a-bridge
package repair
