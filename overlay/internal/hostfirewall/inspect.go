package hostfirewall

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
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// An Obstacle is a chain of the host's firewall that keeps packets of the network from their destination.
type Obstacle struct {
	Message string // names the chain, the packets, and the rules that the firewall needs
	Option  string // the field of filter.Config that causes the obstacle, too: "SkipAcceptForward", "Tracking" or ""
	Legacy  bool   // the chain drops packets in iptables-legacy, which gets no rules from us
	Direct  bool   // it drops packets that take direct routes to or from other nodes

	Finding reconcile.Finding // Message with a code; the subject is the chain
}

// blockedBy returns the obstacle of a chain that drops some packets.
func blockedBy(b firewall.Block, code, packets, fix, option string) Obstacle {
	f := reconcile.Finding{Code: code, Subject: b.By, Message: b.By + " drops packets " + packets, Fix: fix}
	return Obstacle{Message: f.Error(), Option: option, Legacy: b.Legacy, Finding: f}
}

// An Inspector evaluates the host's rules for sample packets. Its methods are safe for concurrent use.
type Inspector struct {
	network    Network
	firewall   *firewall.Firewall
	forwarding *Forwarding

	// The rest describes the last call of Obstacles.
	mu    sync.Mutex
	cache firewall.Cache
	due   time.Time
	found []Obstacle
}

// Expire makes the next call of Obstacles read the firewall again.
func (s *Inspector) Expire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.due = time.Time{}
}

// Obstacles implements the method of filter.Backend, which documents it.
func (s *Inspector) Obstacles(podLink, tunnelLink string) ([]Obstacle, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	n := s.network.Nodes()
	if n == nil || time.Now().Before(s.due) {
		return slices.Clone(s.found), nil
	}

	err := hostnet.WithRoutes(s.network.NetNS, func(r *hostnet.Routes) error {
		all := paths{
			Nodes: n, routes: r, pods: podLink, tunnel: tunnelLink, masquerade: s.network.Masquerades,
			hostPorts: nat.HasHostPorts(), tunnelAddresses: s.network.Tunnel.HasAddresses,
			translated: s.network.Tunnel.TranslatesSources,
		}
		all.tunnel = cmp.Or(all.tunnel, s.network.Tunnel.Device)
		if all.tunnel == "" && !s.network.Tunnel.Known() && s.network.Tunnel.Overhead() == 0 {
			all.tunnel = r.LinkTo(n.TunnelSamples)
		}
		for _, cidr := range n.Self.PodCIDRs {
			all.addFamily(cidr)
		}
		if s.network.Bridges != "" {
			all.addSegment(s.network.Bridges)
		}

		found, err := s.findObstacles(&s.cache, &all)
		if err != nil {
			return err
		}
		services, err := s.virtualServices(n.Self)
		s.found = slices.Concat(found, services)
		return err
	})

	s.due = time.Now().Add(s.cache.Rest)
	if errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}
	return slices.Clone(s.found), err
}

// findObstacles evaluates the firewall for four groups of packets at once: the pod packets already in all, those
// from pods to this node, tunnel packets, and those of [Inspector.portPackets].
func (s *Inspector) findObstacles(cache *firewall.Cache, all *paths) ([]Obstacle, error) {
	nodeStart := len(all.packets)
	all.packets = append(all.packets, all.toNode()...)

	tunnelStart := len(all.packets)
	if len(all.Tunneled) > 0 && s.network.Tunnel.Known() {
		in, out := s.tunnelPackets(all.Nodes, all.routes)
		all.packets = append(all.packets, in, untracked(in), out, untracked(out))
		if in.Protocol == tunnels.IPv6InIP && hostnet.TunnelAddress(all.Self, netip.IPv4Unspecified()).IsValid() {
			in.Protocol, out.Protocol = tunnels.IPv4InIP, tunnels.IPv4InIP
			all.packets = append(all.packets, in, untracked(in), out, untracked(out))
		}
	}

	portStart := len(all.packets)
	all.packets = append(all.packets, s.portPackets(all.Nodes, all.routes)...)

	pending := s.forwarding.pending()
	results, err := s.firewall.Evaluate(cache, all.packets)
	if err != nil {
		return nil, err
	}

	found := s.podObstacles(all, results[:nodeStart], pending || s.forwarding.pending())
	found = append(found, nodeObstacles(results[nodeStart:tunnelStart], found)...)

	// Each tunnel protocol has four results: in, in untracked, out and out untracked.
	for tunnel := range slices.Chunk(results[tunnelStart:portStart], 4) {
		found = slices.Concat(found, s.tunnelObstacles("from", tunnel[0], tunnel[1]),
			s.tunnelObstacles("to", tunnel[2], tunnel[3]))

		chain, reason := s.requiredNAT(tunnel[2], all.Nodes, all.routes, all.packets[tunnelStart+2].Out)
		if chain != "" && s.network.Tunnel.NeverTracked {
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
func (s *Inspector) tunnelObstacles(direction string, tracked, untracked firewall.Result) (found []Obstacle) {
	blocks := tracked.Blocks
	if s.network.Tunnel.NeverTracked || (!s.network.Tunnel.AlwaysTracked && !tracked.Safer(untracked)) {
		blocks = untracked.Blocks
	}

	for _, b := range blocks {
		packets := fmt.Sprintf("of the tunnel %s other nodes, such as %v", direction, b.Peer)
		fix := fmt.Sprintf("accept %s %s the addresses of all nodes", tunnels.Name(s.network.Tunnel.Packets), direction)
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
func (s *Inspector) podObstacles(all *paths, results []firewall.Result, pending bool) (found []Obstacle) {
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
		if s.network.Bridges != "" {
			fix = "accept forwarded packets whose input and output interfaces both begin with " + s.network.Bridges +
				", although they are untracked"
		}
		switch {
		case !c.forwarded:
			fix = "accept packets between this host and the Pod CIDRs of the cluster"
		case c.Amendable && pending: // the target reports a failure to add the rules
			continue
		case c.Amendable && !s.network.AcceptsForward:
			option = "SkipAcceptForward"
		}

		cut[c] = withoutImplied(cut[c])
		admitsSomePorts := !slices.ContainsFunc(cut[c], func(name string) bool { return wholePathOf(name) == "" })

		level := reconcile.Warning
		switch {
		case admitsSomePorts:
			level = reconcile.Advisory
			fix = "unless that is intended, " + fix
		case slices.Equal(cut[c], []string{toHostPorts}) && len(s.forwarding.Openings()) > 0:
			if c.Amendable { // The findings of the forward rules name the closed ports.
				continue
			}
			level = reconcile.Advisory
			fix = "unless that is intended, accept forwarded packets to the pods' container ports"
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
	for _, cidr := range p.Self.PodCIDRs {
		pod := firstPod(cidr)
		node := p.Self.Address(pod)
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
