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
// Only TCP and UDP between pod IPs are offloaded, and only if the node routes them. An offload corrupts conntrack's
// TCP state, so TCP with NAT and pods that package overlay/policy isolates are left out, and so is everything during a
// tunnel change. Read the hazards in the [guide] before you use it.
//
// It needs Linux 6.1 with CONFIG_NFT_FLOW_OFFLOAD. On another kernel the keeper does nothing, and its [Status] has the
// reason.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/run/use-the-flowtable.md
package flowtable
