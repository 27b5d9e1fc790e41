package hostfirewall

import (
	"cmp"
	"encoding/binary"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// TunnelNeeds says what the host's own rules do with tunnel packets.
type TunnelNeeds struct {
	Arriving, Leaving string // why tunnel packets in that direction are tracked; "": they are not
	Translated        bool   // a DNAT rule applies to those for other nodes
}

// clientPort stands for the ephemeral ports.
const clientPort = 40000

// tunnelPackets returns the tracked packets of the tunnel from and to all peers.
func (s *Inspector) tunnelPackets(n *Nodes, r *hostnet.Routes) (arriving, leaving firewall.Packet) {
	t, link := s.network.Tunnel, r.LinkTo(n.TunnelSamples)
	arriving = firewall.Packet{Peers: n.Tunneled, UDP: true, DstPort: uint16(t.Port), Protocol: byte(t.Protocol)}
	if t.VNI != 0 { // source port and content of other tunnels are unknown
		arriving.SrcPort = clientPort
		// This is the VXLAN header, in which flag 8 marks the VNI as valid.
		arriving.Data = binary.BigEndian.AppendUint32([]byte{8, 0, 0, 0}, uint32(t.VNI)<<8)
	}

	leaving = arriving
	arriving.Path = firewall.Input
	arriving.In, arriving.Dst = link, n.Self.Underlay
	leaving.Path = firewall.Output
	leaving.Out, leaving.Src = link, n.Self.Underlay
	leaving.FollowNAT = true

	switch dialsOut := n.Self.Private && !n.Self.Public.IsValid(); {
	case dialsOut && len(n.InSite) > 0: // only these can dial this node
		arriving.Peers = n.InSite
	case dialsOut:
		arriving.Reply = true
	}
	return arriving, leaving
}

func untracked(p firewall.Packet) firewall.Packet {
	p.Untracked, p.FollowNAT = true, false
	return p
}

// TunnelNeeds evaluates the host's rules for the packets of the tunnel.
func (s *Inspector) TunnelNeeds(cache *firewall.Cache, n *Nodes, r *hostnet.Routes) (TunnelNeeds, error) {
	if len(n.Tunneled) == 0 || !s.network.Tunnel.Known() {
		return TunnelNeeds{}, nil
	}

	in, out := s.tunnelPackets(n, r)
	results, err := s.firewall.Evaluate(cache, []firewall.Packet{in, untracked(in), out, untracked(out)})
	if err != nil {
		return TunnelNeeds{}, err
	}

	// The results are in the order of the packets: in, in untracked, out and out untracked.
	_, translated := s.requiredNAT(results[2], n, r, out.Out)
	return TunnelNeeds{
		Arriving:   statefulReason(results[0], results[1]),
		Leaving:    cmp.Or(translated, statefulReason(results[2], results[3])),
		Translated: results[2].DNAT != "",
	}, nil
}

// statefulReason returns why a tracked packet is more likely to pass than an untracked one, or "".
func statefulReason(tracked, untracked firewall.Result) string {
	switch {
	case !tracked.Safer(untracked):
		return ""
	case len(untracked.Blocks) > 0:
		return untracked.Blocks[0].By + " drops untracked packets"
	}
	return "the firewall may drop untracked packets"
}

// requiredNAT names the chain whose NAT the packets to the peers need, or returns "".
// A catch-all masquerade rule must not apply if the link has the node's address: the peers' source filter would drop
// packets from another address.
func (s *Inspector) requiredNAT(result firewall.Result, n *Nodes, r *hostnet.Routes, link string) (
	chain, reason string,
) {
	switch {
	case result.DNAT != "":
		return result.DNAT, result.DNAT + " translates the destination"
	case result.SNAT == "":
		return "", ""
	case s.network.Tunnel.AnySource, link != "" && !r.LinkHas(link, n.Self.Underlay):
		return result.SNAT, result.SNAT + " translates the source"
	}
	return "", ""
}
