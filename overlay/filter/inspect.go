package filter

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// Drops counts the packets to the tunnel that the rules have dropped. The numbers begin at 0 whenever the
// rules are written.
type Drops struct {
	OfUnknownSources uint64 // dropped by the source filter
	OfPods           uint64
	OfClients        uint64 // from Untranslated clients, dropped before they enter an encrypted tunnel

	// Sources has the senders that the source filter has dropped in the last minute and that are still not nodes:
	// up to 64 of each family, sorted.
	Sources []netip.Addr
	// Untranslated likewise has the routed clients that [Config].Clients still excludes from SNAT to the tunnel address.
	Untranslated []netip.Addr
}

// Drops reads the counters from the kernel. They are 0 without the rules.
func (f *Backend) Drops() (Drops, error) {
	var d Drops
	err := f.keeper.Do(func(conn *nft.Conn) (err error) {
		d, err = readDrops(conn)
		return err
	})

	d.Sources = slices.DeleteFunc(d.Sources, func(a netip.Addr) bool { return f.config.admitAll || f.cluster.isNode(a) })
	clients := f.clients()
	d.Untranslated = slices.DeleteFunc(d.Untranslated, func(a netip.Addr) bool {
		return !f.translates || nft.Covers(clients, a)
	})
	return d, err
}

// CheckKernel returns the reason why the kernel refuses the rules, or nil. It does not change the namespace,
// but the kernel may load modules.
func (f *Backend) CheckKernel() error { return f.open(f.layout(), (*table).Try) }

// Tracked returns the reason why conntrack sees tunnel packets, or "" if it does not. See [Tracking].
func (f *Backend) Tracked() string {
	facts := f.host.facts()
	return cmp.Or(facts.arriving, facts.leaving)
}

// An Obstacle is a chain of the host's firewall that keeps packets of the network from their destination.
type Obstacle struct {
	Message string // names the chain, the packets, and the rules that the firewall needs
	Option  string // the field of [Config] that causes the obstacle, too: "SkipAcceptForward", "Tracking" or ""
	Legacy  bool   // the chain drops packets in iptables-legacy, which gets no rules from us
	Direct  bool   // it drops packets that take direct routes to or from other nodes

	Finding reconcile.Finding // Message with a code; the subject is the chain
}

// blockedBy returns the obstacle of a chain that drops some packets.
func blockedBy(b firewall.Block, code, packets, fix, option string) Obstacle {
	f := reconcile.Finding{Code: code, Subject: b.By, Message: b.By + " drops packets " + packets, Fix: fix}
	return Obstacle{Message: f.Error(), Option: option, Legacy: b.Legacy, Finding: f}
}

// inspector has the last result of [Backend.Obstacles].
type inspector struct {
	mu    sync.Mutex
	cache firewall.Cache
	due   time.Time
	found []Obstacle
}

// Obstacles evaluates the rules of nftables, iptables-nft and iptables-legacy for packets of the tunnel,
// between pods, from pods to the outside, to host ports if there are any, and from nodes to pods.
// podLink and tunnelLink name the interfaces that lead to the pods of this node and of other nodes; for routed pods,
// podLink is any name that begins with "veth".
// A chain that keeps pods from their own node is an advisory, because that may be intended. So is one that only stops
// sockets that are bound to another node's IP, which are rare, that closes only host ports on a host whose
// drop policy our rules override, or that lets the node reach only some ports of pods.
// A rule that cannot be evaluated is assumed to let packets pass. It also looks for IPVS services on the tunnel's port.
//
// An empty tunnelLink means the device in the description of the backend, and without a tunnel the link of the routes
// to the other nodes. An empty podLink is unknown.
//
// The result is empty before the first topology. If many rules had to be read, it is cached for a time that grows with
// their number.
func (f *Backend) Obstacles(podLink, tunnelLink string) ([]Obstacle, error) {
	i := &f.inspector
	i.mu.Lock()
	defer i.mu.Unlock()

	n := f.cluster.nodes()
	if n == nil || time.Now().Before(i.due) {
		return slices.Clone(i.found), nil
	}

	err := hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error {
		all := paths{
			nodes: n, routes: r, pods: podLink, tunnel: tunnelLink, masquerade: !f.config.keepSources,
			hostPorts: nat.HasHostPorts(), tunnelAddresses: f.translatable, translated: f.translates,
		}
		all.tunnel = cmp.Or(all.tunnel, f.tunnel.device)
		if all.tunnel == "" && !f.tunnel.known() && f.Overhead() == 0 {
			all.tunnel = r.LinkTo(n.samples[tunnelPath])
		}
		for _, cidr := range n.self.PodCIDRs {
			all.addFamily(cidr)
		}

		found, err := f.findObstacles(&i.cache, &all)
		if err != nil {
			return err
		}
		services, err := f.virtualServices(n.self)
		i.found = slices.Concat(found, services)
		return err
	})

	i.due = time.Now().Add(i.cache.Rest)
	if errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}
	return slices.Clone(i.found), err
}

// findObstacles evaluates the firewall for four groups of packets at once: the pod packets already in all, those
// from pods to this node, tunnel packets, and those of [Backend.portPackets].
func (f *Backend) findObstacles(cache *firewall.Cache, all *paths) ([]Obstacle, error) {
	nodeStart := len(all.packets)
	all.packets = append(all.packets, all.toNode()...)

	tunnelStart := len(all.packets)
	if len(all.tunneled) > 0 && f.tunnel.known() {
		in, out := f.tunnelPackets(all.nodes, all.routes)
		all.packets = append(all.packets, in, untracked(in), out, untracked(out))
		if in.Protocol == tunnels.IPv6InIP && hostnet.TunnelAddress(all.self, netip.IPv4Unspecified()).IsValid() {
			in.Protocol, out.Protocol = tunnels.IPv4InIP, tunnels.IPv4InIP
			all.packets = append(all.packets, in, untracked(in), out, untracked(out))
		}
	}

	portStart := len(all.packets)
	all.packets = append(all.packets, f.portPackets(all.nodes, all.routes)...)

	pending := f.forwardPending()
	results, err := f.firewall.Evaluate(cache, all.packets)
	if err != nil {
		return nil, err
	}

	found := f.podObstacles(all, results[:nodeStart], pending || f.forwardPending())
	found = append(found, nodeObstacles(results[nodeStart:tunnelStart], found)...)

	// Each tunnel protocol has four results: in, in untracked, out and out untracked.
	for tunnel := range slices.Chunk(results[tunnelStart:portStart], 4) {
		found = slices.Concat(found, f.tunnelObstacles("from", tunnel[0], tunnel[1]),
			f.tunnelObstacles("to", tunnel[2], tunnel[3]))

		chain, reason := f.requiredNAT(tunnel[2], all.nodes, all.routes, all.packets[tunnelStart+2].Out)
		if chain != "" && f.tracking == TrackNever {
			finding := reconcile.Finding{
				Code: codes.TunnelNeedsNAT, Subject: chain,
				Message: reason + " of packets to other nodes, but not of tunnel packets, which bypass conntrack",
				Fix:     "exempt them from the rule",
			}
			found = append(found, Obstacle{Message: finding.Error(), Option: "Tracking", Finding: finding})
		}
	}

	seen := map[Obstacle]bool{} // a chain may drop both protocols of a tunnel
	found = slices.DeleteFunc(found, func(o Obstacle) bool {
		repeated := seen[o]
		seen[o] = true
		return repeated
	})

	return append(found, redirectingChains(all.packets[portStart:], results[portStart:])...), nil
}

// tunnelObstacles returns the chains that drop the packets from or to the peers.
func (f *Backend) tunnelObstacles(direction string, tracked, untracked firewall.Result) (found []Obstacle) {
	blocks := tracked.Blocks
	if f.tracking == TrackNever || (f.tracking == TrackWhenNeeded && !tracked.Safer(untracked)) {
		blocks = untracked.Blocks
	}

	for _, b := range blocks {
		packets := fmt.Sprintf("of the tunnel %s other nodes, such as %v", direction, b.Peer)
		fix := fmt.Sprintf("accept %s %s the addresses of all nodes", tunnels.Name(f.tunnel.Packets), direction)
		var option string
		if !slices.ContainsFunc(tracked.Blocks, func(other firewall.Block) bool { return other.By == b.By }) {
			fix, option = fix+", also for untracked packets", "Tracking"
		}
		found = append(found, blockedBy(b, codes.FirewallDropsTunnel, packets, fix, option))
	}
	return found
}

// podObstacles returns one obstacle for each chain, with all paths that it cuts. While our forward rules are
// pending, it omits the chains that are about to get them.
func (f *Backend) podObstacles(all *paths, results []firewall.Result, pending bool) (found []Obstacle) {
	type cause struct {
		firewall.Block
		forwarded bool
	}

	var causes []cause
	cut, direct := map[cause][]string{}, map[cause]bool{}
	for i, result := range results {
		for _, b := range result.Blocks {
			b.Peer = netip.Addr{}
			c := cause{b, all.packets[i].Path == firewall.Forwarded}
			if cut[c] == nil {
				causes = append(causes, c)
			}
			if !slices.Contains(cut[c], all.names[i]) {
				cut[c] = append(cut[c], all.names[i])
			}
			direct[c] = direct[c] || slices.Contains(all.direct, i)
		}
	}

	for _, c := range causes {
		fix, option := "accept packets that the host forwards from and to the Pod CIDRs of the cluster", ""
		switch {
		case !c.forwarded:
			fix = "accept packets between this host and the Pod CIDRs of the cluster"
		case c.Amendable && pending: // the target reports a failure to add the rules
			continue
		case c.Amendable && !f.accepts:
			option = "SkipAcceptForward"
		}

		cut[c] = withoutImplied(cut[c])
		admitsSomePorts := !slices.ContainsFunc(cut[c], func(name string) bool { return wholePathOf(name) == "" })

		level := reconcile.Warning
		switch {
		case admitsSomePorts:
			level = reconcile.Advisory
			fix = "unless that is intended, " + fix
		case slices.Equal(cut[c], []string{toHostPorts}) && len(f.openings()) > 0: // as on any closed host
			level = reconcile.Advisory
			fix = "unless that is intended, accept incoming connections to the host ports, as with `ufw allow PORT/tcp`, " +
				"or forwarded packets to the pods' container ports"
		case slices.Equal(cut[c], []string{fromBoundSockets}):
			level = reconcile.Advisory
			fix = "few programs do that; if yours do, accept packets that the host forwards from " + all.tunnel
		}

		o := blockedBy(c.Block, codes.FirewallDropsPods, enumerate(cut[c]), fix, option)
		o.Finding.Level, o.Direct = level, direct[c]
		found = append(found, o)
	}
	return found
}

// The ports of a node that pods usually need. An unknown port would pass any firewall that admits SSH.
const apiServerPort, kubeletPort = 6443, 10250

// toNode returns two packets from a pod to this node for each Pod CIDR: to the API server and to the kubelet.
func (p *paths) toNode() (packets []firewall.Packet) {
	for _, cidr := range p.self.PodCIDRs {
		pod := firstPod(cidr)
		node := p.self.Address(pod)
		if !node.IsValid() {
			continue
		}

		for _, port := range []uint16{apiServerPort, kubeletPort} {
			packets = append(packets,
				firewall.Packet{Path: firewall.Input, In: p.pods, Src: pod, Dst: node, SrcPort: clientPort, DstPort: port})
		}
	}
	return packets
}

// nodeObstacles returns the chains that drop both packets of [paths.toNode], unless they are known already. One closed
// port is normal, because most nodes have no API server.
func nodeObstacles(results []firewall.Result, known []Obstacle) (found []Obstacle) {
	for pair := range slices.Chunk(results, 2) {
		for _, b := range pair[0].Blocks {
			isKnown := slices.ContainsFunc(known, func(o Obstacle) bool { return o.Finding.Subject == b.By })
			if isKnown || !slices.Contains(pair[1].Blocks, b) {
				continue
			}

			o := blockedBy(b, codes.FirewallShieldsNode,
				fmt.Sprintf("from pods to this node, such as to an API server or the kubelet (TCP ports %d and %d)",
					apiServerPort, kubeletPort),
				"unless that is intended, accept packets from the Pod CIDRs of the cluster", "")
			o.Finding.Level = reconcile.Advisory
			found = append(found, o)
		}
	}
	return found
}

// enumerate joins one or more parts as an English list.
func enumerate(parts []string) string {
	last := len(parts) - 1
	if last == 0 {
		return parts[0]
	}
	return strings.Join(parts[:last], ", ") + ", and " + parts[last]
}

// paths collects sample packets for the paths that pod traffic takes.
type paths struct {
	*nodes
	routes                *hostnet.Routes
	pods, tunnel          string // interfaces
	masquerade, hostPorts bool
	tunnelAddresses       bool // nodes send into the tunnel from an address of their Pod CIDR
	translated            bool // even from sockets that are bound to another one

	packets []firewall.Packet
	names   []string // of the path of each packet
	direct  []int    // the indexes of the packets that take direct routes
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
	if len(p.samples[tunnelPath])+len(p.samples[directPath]) == 0 { // the rules must be ready for the first peer
		p.addPeers(own, p.tunnel, []overlay.Peer{{PodCIDRs: []netip.Prefix{own}}})
	}
	p.addPeers(own, p.tunnel, p.samples[tunnelPath])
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
	for _, peer := range p.samples[directPath] {
		if hostnet.DirectGateway(p.self, peer, own.Addr()).IsValid() {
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

	for _, source := range []netip.Addr{p.routes.To(pods[0]).Source, p.self.Address(pod)} {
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
	node := p.self.Address(pod)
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
