// Package portmap is a CNI plugin that makes ports of containers reachable at ports of their node: hostPort in
// Kubernetes, --publish elsewhere. It runs behind a plugin that attaches the containers, such as cni/bridge, and needs
// the capability "portMappings":
//
//	{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}
//
// [Plugin] is the finished plugin; a program passes it to cni.Main. [Config] is its configuration, with the keys of the
// reference plugin "portmap". Conditions are refused unless they are for addresses.
//
// A port answers at all addresses of the node, or at hostIP: from other machines, other containers, the container itself, and
// the node, there also at 127.0.0.1, but not at ::1. Packets to 127.0.0.1 from elsewhere are dropped, although the interface to
// the containers has route_localnet switched on. Behind a bridge whose packets pass netfilter (bridge-nf-call-iptables), a
// container reaches itself when its port is in hairpin mode.
//
// The mappings are elements of sets in the nftables table "inet cnikit_hostports", with the attachment as comment; `nft
// list table inet cnikit_hostports` shows them. If several containers claim a port, the newest container gets it, so
// that a container that died without a DEL does not block the port. When the newest container is deleted, the previous
// one gets the port again. When a port changes its container, its UDP clients are removed from the connection tracking.
// When a container gets the address of a dead container of its network, ADD removes the old mappings, even if the new
// container does not have ports. Such a container does not need nftables.
//
// DEL needs neither runtimeConfig nor the previous result. If it fails or is killed before the UDP clients are removed,
// the next DEL or GC removes them. DEL also removes the mappings that the reference plugin created for the container,
// with iptables or nftables, so that a node can change to this plugin while containers run. In the other direction, the
// reference plugin does not remove the mappings of this plugin. Its own mappings take precedence;
// `nft delete table inet cnikit_hostports` removes the old ones when the last container of this plugin is gone.
//
// CHECK reports missing mappings. STATUS fails on a kernel without nf_tables. The plugin needs Linux
// 5.6.
package portmap
