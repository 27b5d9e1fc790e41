// Package segments is the feature of package agent that keeps layer 2 networks across nodes, such as those of tenants
// or VMs. It works alone in a secondary agent (see [agent.Config].Secondary), or beside a backend that doesn't encrypt.
//
// A segment is one Ethernet broadcast domain. On each of its nodes it has a bridge, and a VXLAN device that learns MAC
// addresses and copies other frames to the segment's other nodes. Create a [Set], pass its feature to the agent, and
// declare segments by name with [Set.Replace] and [Set.Amend]. The function Watch of package agent/kube does that for
// a Kubernetes resource. To attach a pod, pass the result of [Set.Bridge] to package cni/bridge with "segment": true.
//
// # Guarantees
//
//   - A segment is closed. Its frames reach neither another segment nor the node's processes, routes, connection
//     tracking or Services, and the node neither sends into it nor answers there. No segment is created before the
//     nftables rules that ensure this. It also works behind a FORWARD policy of DROP.
//   - Only nodes can send into a segment, because the agents guard the whole UDP port.
//   - Segments may use equal IPs and MAC addresses. Broadcast, DHCP and IPv6 work, and a MAC address that moves to
//     another node is reachable as soon as it has sent a broadcast.
//   - The agent writes only differences, repairs drift at once, and never touches another program's link. A restart
//     loses no packet. It holds back the deletion of many segments or nodes at once, as [reconcile.Options] describes.
//   - One bad segment never holds up another, makes the node unready or stops a rollout. It gets a finding.
//
// # VNIs
//
// If two segments claim a VNI, the older one holds it until it is withdrawn. As soon as a segment holds a VNI, each
// agent removes any other segment's device with that VNI, even while it holds deletes back, and even if the new segment
// doesn't span its node.
//
// Apart from that, a segment keeps its devices while it is in doubt: before the first Replace, and while its
// declaration is invalid or has lost its VNI. They are still repaired, but take no new pods.
//
// # Ports
//
// Any link that joins a segment's bridge, such as a VM's tap, becomes a port. The agent gives it the link group that
// the rules match, turns its ARP and IPv6 addresses off, and records the segment in an alternative name. From then on
// it returns the port to that segment and to no other. To release a port, set it down, detach it, and delete that name.
//
// A segment's name is its identity. When a segment is deleted, its ports stay and reach nothing. If a segment with that
// name is declared again, they join it, whatever its VNI. So never pass a name to another tenant while pods use it.
//
// # MTU
//
// A segment's MTU is that of the link with the node's address, minus 50 bytes over IPv4 or 70 over IPv6, and at most
// [agent.Config].MTU. Set that limit if the nodes differ. New pods get a changed MTU, and running pods keep theirs. If
// theirs has become too large, the kernel fragments the tunnel's packets or tells the pod the path's MTU. If it is
// smaller than that of newer pods, they miss those pods' large frames, which affects UDP but not TCP.
//
// # Limits
//
// Routing between segments, gateways, policies inside a segment and cluster-wide IPAM are out of scope. The members of
// a segment can forge each other's addresses, and its frames cross the underlay unencrypted. The sender's node copies
// each broadcast once for each other node, so name the nodes of a segment in a large cluster. A node learns 16,384
// remote MAC addresses in each segment, and floods the frames for any others.
//
// The agents cannot protect a segment from:
//
//   - the pods of a node that runs no agent of the program, or whose agent has not started since the boot, because
//     their masqueraded packets look like the node's own;
//   - a firewall flush while the agent is down, which removes the rules until it starts;
//   - another network that translates addresses in eBPF, where nftables doesn't see the packet;
//   - a pod on the host's network, or a host that can forge a node's address;
//   - a node that has not heard of a change. While its agent is down or cut off from the declarations, it keeps its
//     segments, so wait for such a node before you give a VNI to another tenant.
package segments
