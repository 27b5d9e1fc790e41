// Package flowtable speeds up busy connections between pods with an nftables flowtable, which skips most of the node's
// network stack. It works with any backend, and with any plugin that gives its links a
// [github.com/cnikit/cnikit/cni/netif.Owner] alias.
//
// A [Keeper] is a target of the engine. The feature overlay/agent/flowtables adds it to an agent.
//
// # Rules still hold
//
// The kernel takes every connection off the flowtable once a second. Its packets then pass the routes and all rules
// of the host again, and one in 16 that passes offloads it anew. So a policy, a firewall, a route or an MTU takes
// effect within about a second, whichever program has changed it, and also while the keeper does not run. For that the
// keeper sets the sysctls nf_flowtable_tcp_timeout and nf_flowtable_udp_timeout to 0, which holds for all flowtables
// of the network namespace. So it offloads nothing beside another program's flowtable or timeouts.
//
// Offloaded packets skip the pods' bridge, but still pass XDP, tc, netdev chains and qdiscs on all other links, so eBPF
// extensions and bandwidth limits keep working. A connection is bound to its two links, and each pod's MAC address is
// pinned to its bridge port, so a pod cannot hijack one with a forged address.
//
// # What is offloaded
//
// Only TCP and UDP between pod IPs are offloaded, and only if the node routes them. An offload corrupts conntrack's
// TCP state, so TCP with NAT and pods that package overlay/policy isolates are left out, and so is everything during a
// tunnel change. Read the hazards in the [guide] before you use it.
//
// Only one packet in 16, or a bulk transfer, triggers the offload, so most short connections stay on the normal
// path. Masqueraded UDP stays there too, as do fragments, IP options, oversized packets and connections with a
// conntrack helper. So does a connection whose replies take another link, since they might leave unencrypted.
//
// # Limits
//
// An offloaded connection loses TCP window checks, and times out after at most one idle day. Linux 6.12 keeps it
// established for five minutes after a reset. The Kubernetes conformance suite has run only without flowtables.
//
// The keeper needs Linux 6.1 with CONFIG_NFT_FLOW_OFFLOAD and CONFIG_NFT_FIB_INET. On another kernel it does nothing,
// and its [Status] has the reason.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#flowtable
package flowtable
