// Package portmap is a CNI plugin that makes ports of containers reachable at ports of their node: hostPort in
// Kubernetes, --publish elsewhere. It runs after a plugin that attaches the containers, such as
// [github.com/cnikit/cnikit/cni/bridge], and needs the capability "portMappings":
//
//	{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}
//
// Pass the handler of [Plugin] to [cni.Main]. The [reference] lists the keys of [Config], which are those of the
// reference plugin "portmap". Conditions can match only addresses.
//
// A port answers at all addresses of the node, or at hostIP: from other machines, other containers, the container
// itself, and the node, there also at 127.0.0.1, but not at ::1. For 127.0.0.1 the plugin switches route_localnet on
// for the interface to the containers, until the last such port is deleted; a rule drops packets to 127.0.0.1 from
// elsewhere. Behind a bridge whose packets pass netfilter (bridge-nf-call-iptables), a container reaches itself when
// its port is in hairpin mode.
//
// An IP that is only on kube-proxy's link kube-ipvs0 belongs to a Service, and has no host ports. ADD lists these IPs,
// and a node agent with [github.com/cnikit/cnikit/cni/rules] follows later changes.
//
// # Claims
//
// The mappings are elements of sets in the nftables table "inet cnikit_hostports", with the attachment as comment; `nft
// list table inet cnikit_hostports` shows them. If several containers claim a port, the narrowest claim wins: a port at
// one hostIP stays there when another container takes it at all addresses, in either order. Of equal claims the newest
// wins, and ADD withdraws the narrower claim of a container of its network whose address is gone, so that a container
// that died without a DEL does not block the port. When the winner is deleted, the next claim takes effect. A container
// in several networks has its ports in the first one, or in a later one that has its default route.
//
// When a port changes its container, the flows that would bypass the new mapping are removed from the connection
// tracking: flows of UDP to and from the port, and connections without an answer. When a container gets the address of
// a dead container of its network, ADD removes the old mappings, even if the new container does not have ports. Such a
// container does not need nftables. The plugins bridge and ptp do the same, for a conflist that has lost this plugin.
//
// DEL needs neither runtimeConfig nor the previous result. If it fails or is killed before the UDP clients are removed,
// the next DEL or GC removes them. DEL also removes the mappings that the reference plugin created for the container,
// with iptables or nftables, so that a node can change to this plugin while containers run. In the other direction, the
// reference plugin does not remove the mappings of this plugin. Its own mappings take precedence; `nft delete table
// inet cnikit_hostports` removes the old ones when the last container of this plugin is gone.
//
// # Reloads of the firewall
//
// "nft flush ruleset" removes the mappings, and the rule that keeps containers away from the node's 127.0.0.1. A node
// agent with [github.com/cnikit/cnikit/cni/rules] restores both. Without one CHECK fails, and the containers must be
// restarted; the rule returns with the next ADD or DEL of a container with ports. The output of "nft list ruleset" can
// be loaded again.
//
// STATUS fails if the kernel refuses the table, which needs Linux 5.6.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md
package portmap
