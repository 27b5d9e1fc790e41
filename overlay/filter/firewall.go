package filter

import (
	"slices"

	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/reconcile"
)

// network returns what the host's firewall has to know about the backend.
func (f *Backend) network(c Config) hostfirewall.Network {
	return hostfirewall.Network{
		NetNS: c.NetNS, Owner: f.config.shortName(),
		Nodes: f.cluster.Nodes, Peers: f.cluster.Peers,
		InsideLinks: f.insideLinks, IsPodAlias: f.isPodAlias,
		AcceptsForward: f.accepts, Masquerades: !c.SkipMasquerade, KeepSource: slices.Clone(c.KeepSource),
		Tunnel: hostfirewall.Tunnel{
			Packets: f.tunnel.Packets, SecondPort: f.tunnel.secondPort, Device: f.tunnel.device, Overhead: f.Overhead,
			AnySource: c.SkipSources, HasAddresses: f.translatable, TranslatesSources: f.translates,
			AlwaysTracked: f.tracking == TrackAlways, NeverTracked: f.tracking == TrackNever,
			TracksArriving: func() bool { return f.host.facts().Arriving != "" },
		},
	}
}

// An Obstacle is a chain of the host's firewall that keeps packets of the network from their destination.
type Obstacle struct {
	Message string // names the chain, the packets, and the rules that the firewall needs
	Option  string // the field of [Config] that causes the obstacle, too: "SkipAcceptForward", "Tracking" or ""
	Legacy  bool   // the chain drops packets in iptables-legacy, which gets no rules from us
	Direct  bool   // it drops packets that take direct routes to or from other nodes

	Finding reconcile.Finding // Message with a code; the subject is the chain
}

// Obstacles evaluates the rules of nftables, iptables-nft and iptables-legacy for packets of the tunnel,
// between pods, from pods to the outside, to host ports if there are any, and from nodes to pods.
// podLink and tunnelLink name the interfaces that lead to the pods of this node and of other nodes; for routed pods,
// podLink is any name that begins with "veth".
// A chain that keeps pods from their own node is an advisory, because that may be intended. So is one that only stops
// sockets that are bound to another node's IP, which are rare, that closes only host ports by a rule,
// or that lets the node reach only some ports of pods.
// A rule that cannot be evaluated is assumed to let packets pass. It also looks for IPVS services on the tunnel's port.
//
// An empty tunnelLink means the device in the description of the backend, and without a tunnel the link of the routes
// to the other nodes. An empty podLink is unknown.
//
// The result is empty before the first topology. If many rules had to be read, it is cached for a time that grows with
// their number.
func (f *Backend) Obstacles(podLink, tunnelLink string) (all []Obstacle, _ error) {
	found, err := f.inspector.Obstacles(podLink, tunnelLink)
	for _, o := range found {
		all = append(all, Obstacle(o))
	}
	return all, err
}

// ForwardFindings says what external hosts can reach through the chains whose drop policy our rules override. For a
// host that refuses incoming connections by default, it names the host ports that stay closed, the ports of rules that
// cannot be evaluated, the lists that do not apply to pods, and the rule that load balancers need. It does no I/O, and
// describes the last observation or call of [Backend.Obstacles].
func (f *Backend) ForwardFindings() reconcile.Findings { return f.forwarding.Findings() }
