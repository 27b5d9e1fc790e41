// Package ptp is a CNI plugin that connects each container to the node by a link of its own, without a bridge: all
// traffic of a container passes the node's routing and firewall.
//
// Pass the handler of [Plugin] to [cni.Main]. The [reference] lists the keys of [Config], which include those of the
// reference plugin "ptp".
//
// The container reaches the other hosts of its subnet through the node, which has the gateway address on each link, and
// a route to the container's address. The IPAM plugin provides the default routes. The node answers for the gateway
// even on a host with arp_ignore=2, see [github.com/cnikit/cnikit/cni/netif.Interface.AnswerARP].
//
// With [Config.ReadyFile] and [Config.TunnelDevice], STATUS includes the state of a node agent. Package
// [github.com/cnikit/cnikit/cni/repair] lets that agent restore the node's ends, and refuse the packets for deleted
// containers, which would otherwise follow the node's default route.
//
// A container can join a network twice. It sends through the first link as long as that exists.
//
// ADD, DEL, CHECK, GC and STATUS behave as in [github.com/cnikit/cnikit/cni/bridge]: ADD skips addresses in use, a
// failed ADD undoes all its changes, DEL needs neither namespace nor result, and the interfaces on the node have the
// alias "cnikit-ptp:NETWORK:CONTAINER:INTERFACE". A network can change between the two plugins, and from the reference
// plugin to this one, while containers run.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md
package ptp
