package hostfirewall

import (
	"context"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// routedPodLink stands for the links of routed pods.
const routedPodLink = "veth00000000"

// NeedsBridge reports whether the host's firewall passes packets of pods on the bridge that it would drop if each pod
// had a routed veth. It needs no topology, and samples the paths of [Inspector.Obstacles] for a peer that it makes
// up. Of the network it needs only NetNS, AcceptsForward, Masquerades and, if there is one, the tunnel's device.
func NeedsBridge(n Network, bridge string, podCIDRs []netip.Prefix) (needs bool, err error) {
	s := &Inspector{network: n, firewall: &firewall.Firewall{Skip: "cnikit_"}}

	err = hostnet.WithRoutes(n.NetNS, func(r *hostnet.Routes) error {
		links, err := r.Links(context.Background()) //nolint:forbidigo // it only asks the context for a cache
		if err != nil {
			return err
		}

		var routed []firewall.Packet
		for _, cidr := range podCIDRs {
			for _, node := range nodeAddresses(links, cidr) {
				routed = append(routed, routedSamples(r, n.Masquerades, n.Tunnel.Device, cidr, node)...)
			}
		}

		needs, err = s.prefersBridge(bridge, withAnyPort(routed))
		return err
	})
	return needs, err
}

// nodeAddresses returns the first few addresses that the node may have in the family of a Pod CIDR, and its gateway.
func nodeAddresses(links []hostnet.Link, cidr netip.Prefix) (all []netip.Addr) {
	for _, l := range links {
		for _, addr := range l.Addrs {
			if addr.Is4() == cidr.Addr().Is4() && len(all) < MaxSamples {
				all = append(all, addr)
			}
		}
	}
	return append(all, cidr.Addr().Next())
}

// routedSamples returns the packets of all paths for a node with routed pods. Its peers have the next address.
func routedSamples(r *hostnet.Routes, masquerade bool, tunnel string, cidr netip.Prefix, node netip.Addr,
) []firewall.Packet {
	self := overlay.Peer{Underlay: node, PodCIDRs: []netip.Prefix{cidr}}
	tunneled, direct := self, self
	tunneled.Underlay = node.Next()
	direct.Underlay, direct.Path = node.Next(), overlay.Direct

	all := paths{
		Nodes:  &Nodes{Self: self, TunnelSamples: []overlay.Peer{tunneled}, DirectSamples: []overlay.Peer{direct}},
		routes: r, pods: routedPodLink, tunnel: tunnel, masquerade: masquerade, hostPorts: true,
	}
	all.addFamily(cidr)
	return append(all.packets, all.toNode()...)
}

// withAnyPort adds TCP and UDP packets with an unknown port, for the rules that admit only some ports, such as DNS.
func withAnyPort(packets []firewall.Packet) []firewall.Packet {
	for _, p := range slices.Clone(packets) {
		if !p.Reply {
			p.DstPort = 0
			packets = append(packets, p)
			p.UDP = true
			packets = append(packets, p)
		}
	}
	return packets
}

// prefersBridge reports whether one of the routed packets is more likely to pass on the bridge.
func (s *Inspector) prefersBridge(bridge string, routed []firewall.Packet) (bool, error) {
	var packets []firewall.Packet
	for _, p := range routed {
		// Whether our rules admit an external host to a host port depends on the host's input chains.
		p.Admitted = s.network.AcceptsForward && (!p.DNAT || p.Reply || s.acceptsConnections(p))

		bridged := p
		if p.In == routedPodLink {
			bridged.In = bridge
		}
		if p.Out == routedPodLink {
			bridged.Out = bridge
		}
		bridged.Bridged = bridged.In == bridge && bridged.Out == bridge
		packets = append(packets, p, bridged)
	}

	results, err := s.firewall.Evaluate(new(firewall.Cache), packets)
	if err != nil {
		return false, err
	}

	for i := 0; i < len(results); i += 2 {
		// Without br_netfilter, no chain sees the packets between two ports.
		unfiltered := packets[i+1].Bridged && len(results[i].Blocks) > 0
		if unfiltered || results[i+1].Safer(results[i]) {
			return true, nil
		}
	}
	return false, nil
}

// acceptsConnections reports whether the sender of a forwarded packet could connect to any port of the host itself.
func (s *Inspector) acceptsConnections(p firewall.Packet) bool {
	toHost := firewall.Packet{
		Path: firewall.Input, In: p.In, Src: p.Src, Dst: p.Dst, SrcPort: clientPort, DstPort: clientPort + 1,
	}
	results, err := s.firewall.Evaluate(new(firewall.Cache), []firewall.Packet{toHost})
	return err == nil && len(results[0].Blocks) == 0
}
