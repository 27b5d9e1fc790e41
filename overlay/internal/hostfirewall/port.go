package hostfirewall

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// portTaken returns the obstacle of something that redirects a port on which the node receives a tunnel.
func portTaken(by string, port uint16) Obstacle {
	finding := reconcile.Finding{
		Code: codes.PortTaken, Subject: by,
		Message: fmt.Sprintf("%s: redirects UDP port %d of this node, so the tunnel receives no packets from other nodes",
			by, port),
		Fix: "give the hostPort, Service or NAT rule another port, or move the tunnel to another port",
	}
	return Obstacle{Message: finding.Error(), Finding: finding}
}

// portPackets returns a pair of packets for each tunnel port that a chain can redirect, which needs conntrack: a
// tunnel packet, and the same packet to another port.
func (s *Inspector) portPackets(n *Nodes, r *hostnet.Routes) (pairs []firewall.Packet) {
	in, _ := s.tunnelPackets(n, r)
	if len(in.Peers) > 0 && in.DstPort != 0 && s.network.Tunnel.Known() && s.network.Tunnel.TracksArriving() {
		pairs = append(pairs, translatable(in, in.DstPort), translatable(in, clientPort+1))
	}

	if len(in.Peers) == 0 && len(n.DirectSamples) > 0 { // the second tunnel need not use direct paths
		in.Peers = []netip.Addr{n.DirectSamples[0].Underlay}
	}
	if len(in.Peers) > 0 && s.network.Tunnel.SecondPort != 0 {
		in.SrcPort, in.Protocol = 0, 0
		in.Data = nil
		pairs = append(pairs, translatable(in, uint16(s.network.Tunnel.SecondPort)), translatable(in, clientPort+1))
	}
	return pairs
}

// translatable returns p as sent by its first peer to a port, to be evaluated in the NAT chains too.
func translatable(p firewall.Packet, port uint16) firewall.Packet {
	p.Src, p.Peers = p.Peers[0], nil
	p.DstPort = port
	p.FollowNAT = true
	return p
}

// redirectingChains returns the obstacles in the results for [Inspector.portPackets]. A chain that may also translate
// another port probably just has rules that cannot be evaluated.
func redirectingChains(pairs []firewall.Packet, results []firewall.Result) (found []Obstacle) {
	for i := 0; i < len(pairs); i += 2 {
		if chain := results[i].DNAT; chain != "" && chain != results[i+1].DNAT {
			found = append(found, portTaken(chain, pairs[i].DstPort))
		}
	}
	return found
}

// virtualServices returns an obstacle for each IPVS service on a tunnel port. IPVS also takes untracked packets.
func (s *Inspector) virtualServices(self overlay.Peer) (found []Obstacle, _ error) {
	ports := []int{s.network.Tunnel.SecondPort}
	if s.network.Tunnel.Known() {
		ports = append(ports, s.network.Tunnel.Port)
	}

	addresses := []netip.Addr{self.Underlay, self.Public}
	for _, addr := range slices.Compact(addresses) {
		for _, port := range ports {
			if port == 0 || !addr.IsValid() {
				continue
			}

			at := netip.AddrPortFrom(addr, uint16(port))
			taken, err := firewall.HasVirtualService(at)
			if err != nil {
				return found, err
			}
			if taken {
				found = append(found, portTaken("the IPVS service "+at.String(), at.Port()))
			}
		}
	}
	return found, nil
}
