package hostfirewall

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// paths collects sample packets for the paths that pod traffic takes.
type paths struct {
	*Nodes
	routes                *hostnet.Routes
	pods, tunnel          string // These interfaces lead to this node's pods and to those of other nodes.
	masquerade, hostPorts bool
	tunnelAddresses       bool // Nodes send into the tunnel from an address of their Pod CIDR.
	translated            bool // They even do so from sockets that are bound to another address.

	packets []firewall.Packet
	names   []string // For each packet, it has the name of its path.
	direct  []int    // The packets with these indexes take direct routes.
}

// add adds the first packet of a connection and its reply. If its port is unknown, a firewall that passes some ports
// is not an obstacle.
func (p *paths) add(name string, first firewall.Packet) {
	first.SrcPort = clientPort
	p.packets = append(p.packets, first, first.Answer())
	p.names = append(p.names, name, name)
}

// addUnnamedPort adds a connection to a port that firewalls do not name, because pods need all ports.
func (p *paths) addUnnamedPort(name string, first firewall.Packet) {
	first.DstPort = clientPort + 1
	p.add(name, first)
}

// firstPod returns the first pod IP of a Pod CIDR, which follows the tunnel address and the gateway.
func firstPod(cidr netip.Prefix) netip.Addr { return cidr.Addr().Next().Next() }

// addFamily adds the packets of all paths for one of this node's Pod CIDRs.
func (p *paths) addFamily(own netip.Prefix) {
	pod := firstPod(own)
	if len(p.TunnelSamples)+len(p.DirectSamples) == 0 { // the rules must be ready for the first peer
		p.addPeers(own, p.tunnel, []overlay.Peer{{PodCIDRs: []netip.Prefix{own}}})
	}
	p.addPeers(own, p.tunnel, p.TunnelSamples)
	p.addDirectPeers(own)

	if routed := strings.HasPrefix(p.pods, "veth"); routed || p.routes.FiltersBridge(p.pods, pod.Is4()) {
		p.addUnnamedPort("between the pods of this node",
			firewall.Packet{In: p.pods, Out: p.pods, Src: pod, Dst: pod.Next(), Bridged: !routed})
	}

	if outside, link := p.outside(pod); link != "" {
		p.add("from pods to addresses outside of the cluster",
			firewall.Packet{In: p.pods, Out: link, Src: pod, Dst: outside, SNAT: p.masquerade})
		if p.hostPorts {
			p.add(toHostPorts, firewall.Packet{In: link, Out: p.pods, Src: outside, Dst: pod, DNAT: true})
		}
	}

	probe := firewall.Packet{Path: firewall.Output, Out: p.pods, Src: own.Addr().Next(), Dst: pod}
	p.add(toOwnPods, probe)
	p.addUnnamedPort(toPortsOfOwnPods, probe)
}

// addSegment adds the packets within a layer 2 segment that br_netfilter shows to the host's rules. Tenants choose
// their own addresses, so these are ordinary private ones.
func (p *paths) addSegment(bridges string) {
	bridge := bridges + "0000000000"
	for _, pod := range []netip.Addr{netip.MustParseAddr("172.31.254.2"), netip.MustParseAddr("fd5e:6000::2")} {
		if p.routes.FiltersBridge(bridge, pod.Is4()) {
			p.addUnnamedPort("within layer 2 segments",
				firewall.Packet{In: bridge, Out: bridge, Src: pod, Dst: pod.Next(), Bridged: true, Untracked: true})
		}
	}
}

// The node's own connections to pods. Each path is also tried with a port that firewalls do not name.
const (
	toOwnPods           = "from this node to its pods"
	toRemotePods        = "from this node to the pods of other nodes"
	toPortsOfOwnPods    = "from this node to most ports of its pods (such as the kubelet's probes)"
	toPortsOfRemotePods = "from this node to most ports of other nodes' pods (such as an API server's calls to webhooks)"
)

// wholePathOf returns the path of which another one covers only most ports, or "".
func wholePathOf(name string) string {
	return map[string]string{toPortsOfOwnPods: toOwnPods, toPortsOfRemotePods: toRemotePods}[name]
}

// withoutImplied drops the paths to most ports that a chain cuts for all ports.
func withoutImplied(cut []string) []string {
	return slices.DeleteFunc(slices.Clone(cut), func(name string) bool { return slices.Contains(cut, wholePathOf(name)) })
}

// These paths may be closed on purpose.
const (
	toHostPorts = "to host ports"

	// fromBoundSockets names the only packets of a node that enter the tunnel with the node's IP.
	fromBoundSockets = "to pods from sockets that are bound to another node's IP"
)

// addDirectPeers adds the packets of the peers with direct routes. A family without a next hop stays in the tunnel.
func (p *paths) addDirectPeers(own netip.Prefix) {
	var direct, tunneled []overlay.Peer
	for _, peer := range p.DirectSamples {
		if hostnet.DirectGateway(p.Self, peer, own.Addr()).IsValid() {
			direct = append(direct, peer)
		} else {
			tunneled = append(tunneled, peer)
		}
	}
	p.addPeers(own, p.tunnel, tunneled)

	first := len(p.packets)
	p.addPeers(own, p.routes.LinkTo(direct), direct)
	for i := first; i < len(p.packets); i++ {
		p.direct = append(p.direct, i)
	}
}

// addPeers adds the packets from and to peers behind one interface.
func (p *paths) addPeers(own netip.Prefix, link string, peers []overlay.Peer) {
	pod := firstPod(own)
	var pods, hosts []netip.Addr // hosts has the sources of the nodes' own packets
	for _, peer := range peers {
		at := slices.IndexFunc(peer.PodCIDRs, func(cidr netip.Prefix) bool { return cidr.Addr().Is4() == pod.Is4() })
		if at < 0 {
			continue
		}
		pods = append(pods, firstPod(peer.PodCIDRs[at]))
		if addr := peer.Address(pod); addr.IsValid() {
			hosts = append(hosts, addr)
		}
	}
	if len(pods) == 0 {
		return
	}

	const between = "between the pods of this node and of other nodes"
	p.addUnnamedPort(between, firewall.Packet{In: p.pods, Out: link, Src: pod, Peers: pods})
	p.addUnnamedPort(between, firewall.Packet{In: link, Out: p.pods, Peers: pods, Dst: pod})

	if len(hosts) == 0 {
		return
	}

	fromHosts := firewall.Packet{In: link, Out: p.pods, Peers: hosts, Dst: pod}
	switch {
	case link != p.tunnel || !p.tunnelAddresses:
		p.add("from the addresses of other nodes to pods (such as NodePort connections that they masquerade)", fromHosts)
	case !p.translated:
		p.add(fromBoundSockets, fromHosts)
	}

	for _, source := range []netip.Addr{p.routes.To(pods[0]).Source, p.Self.Address(pod)} {
		if source.IsValid() {
			call := firewall.Packet{Path: firewall.Output, Out: link, Src: source, Peers: pods}
			p.add(toRemotePods, call)
			p.addUnnamedPort(toPortsOfRemotePods, call)
		}
	}
}

// outside returns an address outside the cluster in the pod's family, and the interface that leads to it. That is an
// internet address or, without a route to it, an address next to the node's.
func (p *paths) outside(pod netip.Addr) (netip.Addr, string) {
	node := p.Self.Address(pod)
	for _, addr := range []netip.Addr{firewall.InternetAddress(pod.Is4()), node.Next(), node.Prev()} {
		if !addr.IsValid() {
			continue
		}
		if link := p.routes.To(addr).Link; link != "" {
			return addr, link
		}
	}
	return netip.Addr{}, ""
}
