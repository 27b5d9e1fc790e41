package routed

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// noNextHop is the kind of problem for a Pod CIDR without a usable gateway.
const noNextHop = "no-next-hop"

// desired has the entries for some peers.
type desired struct {
	local

	routes    map[netip.Prefix]route
	neighbors map[hostnet.IP]hostnet.Neighbor
	fdb       map[hostnet.FDBKey]hostnet.FDBEntry
	hops      map[netip.Prefix]hop
	unusable  []overlay.Problem
}

// desiredState returns the routes, neighbors and FDB entries for the peers' Pod CIDRs. An unusable peer or Pod CIDR
// gets a problem instead. Of two peers with the same value, the first one keeps it.
func (l local) desiredState(peers []overlay.Peer) *desired {
	cidrs := len(peers) * min(len(l.self.PodCIDRs), 2)
	d := &desired{local: l, routes: make(map[netip.Prefix]route, cidrs), hops: make(map[netip.Prefix]hop, cidrs)}
	if l.config.Device != nil {
		d.neighbors = make(map[hostnet.IP]hostnet.Neighbor, cidrs)
		d.fdb = make(map[hostnet.FDBKey]hostnet.FDBEntry, len(peers))
	}

	for _, p := range peers {
		if found := d.checkPeer(p); found != nil {
			d.unusable = append(d.unusable, *found)
			continue
		}

		for _, cidr := range p.PodCIDRs {
			if found := d.addPodCIDR(p, cidr); found != nil {
				d.unusable = append(d.unusable, *found)
			}
		}
	}

	d.unusable = slices.Compact(d.unusable) // each Pod CIDR repeats a fault of its node's addresses
	return d
}

// checkPeer returns the fault that rules out all Pod CIDRs of a peer, or nil.
func (d *desired) checkPeer(p overlay.Peer) *overlay.Problem {
	if len(p.PodCIDRs) == 0 {
		message := fmt.Sprintf("node %q: PodCIDRs: %v", p.Name, hostnet.NoPrefix())
		return &overlay.Problem{Node: p.Name, Kind: overlay.NoPodCIDR, Message: message}
	}

	for _, cidr := range p.PodCIDRs {
		if !hostnet.IsNetwork(cidr) {
			return cidrProblem(p, overlay.BadPodCIDR, cidr, hostnet.CheckPrefix(cidr).String())
		}
		if _, taken := d.routes[cidr]; taken || slices.Contains(d.self.PodCIDRs, cidr) {
			return cidrProblem(p, overlay.PodCIDROverlap, cidr, hostnet.Taken("another node").String())
		}
	}

	// Even a device that floods drops the frames from its own MAC address.
	if p.MAC == d.deviceMAC && hostnet.Unicast(p.MAC) {
		return valueProblem(p, overlay.MACCollision, "MAC address", p.MAC.String(), hostnet.Taken("this node"))
	}
	return nil
}

// addPodCIDR adds the route to a Pod CIDR and the entries for its gateway, unless one of them is unusable.
func (d *desired) addPodCIDR(p overlay.Peer, cidr netip.Prefix) *overlay.Problem {
	if fault := hostnet.CheckPrefix(cidr); fault != nil {
		return cidrProblem(p, overlay.BadPodCIDR, cidr, fault.String())
	}

	var src netip.Addr
	if d.config.Device != nil {
		src = hostnet.TunnelAddress(d.self, cidr.Addr())
		if !src.IsValid() {
			return nil // this node has no pods in this IP family
		}
	}

	via, mac, err := d.config.NextHop(p, cidr)
	if err != nil {
		return cidrProblem(p, noNextHop, cidr, err.Error())
	}

	hasEntries := d.config.Device != nil && mac != overlay.MAC{}
	if fault := d.checkGateway(cidr, via, hasEntries); fault != nil {
		return cidrProblem(p, noNextHop, cidr, fmt.Sprintf("gateway %v: %v", via, fault))
	}
	if hasEntries {
		if found := d.addEntries(p, cidr, via, mac); found != nil {
			return found
		}
	}

	r := route{via: via, src: src}
	d.routes[cidr] = r
	d.hops[cidr] = hop{route: r, node: p.Name}

	// The route stays, because a device that floods can resolve the gateway.
	if d.isVXLAN() && !hasEntries && p.MAC == (overlay.MAC{}) {
		return cidrProblem(p, overlay.BadMAC, cidr,
			"the node has no MAC address, so the tunnel gets no entries for it; set the Peer's MAC")
	}
	return nil
}

// addEntries adds a gateway's neighbor and, on VXLAN, its forwarding entry. After a problem it adds neither.
func (d *desired) addEntries(p overlay.Peer, cidr netip.Prefix, via netip.Addr, mac overlay.MAC) *overlay.Problem {
	gateway := hostnet.IPOf(via)
	if other, taken := d.neighbors[gateway]; taken && other.MAC != mac {
		fault := hostnet.Taken("the peer with the MAC address " + other.MAC.String())
		return cidrProblem(p, noNextHop, cidr, fmt.Sprintf("gateway %v: %v", via, fault))
	}

	if d.isVXLAN() {
		if found := d.checkForwarding(p, mac); found != nil {
			return found
		}
		d.fdb[hostnet.FDBKey{MAC: mac}] = hostnet.FDBEntry{Dst: hostnet.IPOf(p.Underlay)}
	}

	d.neighbors[gateway] = hostnet.Neighbor{MAC: mac}
	return nil
}

// checkForwarding returns the reason why a VXLAN device can't send the frames for a MAC address to a peer, or nil.
func (d *desired) checkForwarding(p overlay.Peer, mac overlay.MAC) *overlay.Problem {
	at := p.Underlay.WithZone("") // the entry has no zone
	if fault := hostnet.CheckEndpoint(at, d.sendsIPv4(at), d.addresses...); fault != nil {
		kind := overlay.NoAddress
		if at.IsValid() && slices.Contains(d.addresses, at) {
			kind = overlay.DuplicateAddress
		}
		return valueProblem(p, kind, "Underlay", p.Underlay.String(), fault)
	}

	if fault := hostnet.CheckPeerMAC(mac, d.ownMAC(), at, d.fdb); fault != nil {
		kind := overlay.MACCollision
		if !hostnet.Unicast(mac) {
			kind = overlay.BadMAC
		}
		return valueProblem(p, kind, "MAC address", mac.String(), fault)
	}
	return nil
}

func cidrProblem(p overlay.Peer, kind string, cidr netip.Prefix, reason string) *overlay.Problem {
	found := hostnet.PodCIDRProblem(p.Name, kind, cidr, reason)
	return &found
}

func valueProblem(p overlay.Peer, kind, field, value string, fault *hostnet.Fault) *overlay.Problem {
	message := fmt.Sprintf("node %q: %s %q: %v", p.Name, field, value, fault)
	return &overlay.Problem{Node: p.Name, Kind: kind, Value: value, Message: message}
}
