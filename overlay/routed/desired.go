package routed

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// desired has the entries for some peers.
type desired struct {
	routes    map[netip.Prefix]route
	neighbors map[hostnet.IP]hostnet.Neighbor
	fdb       map[hostnet.FDBKey]hostnet.FDBEntry
	hops      map[netip.Prefix]hop
	unusable  []overlay.Problem
}

// desiredState returns the routes, neighbors and FDB entries for the peers' Pod CIDRs. An unusable peer or Pod CIDR
// gets a problem instead.
func (c Config) desiredState(self overlay.Peer, peers []overlay.Peer) desired {
	d := desired{
		routes: make(map[netip.Prefix]route, len(peers)), hops: make(map[netip.Prefix]hop, len(peers)),
		neighbors: map[hostnet.IP]hostnet.Neighbor{}, fdb: map[hostnet.FDBKey]hostnet.FDBEntry{},
	}

	for _, p := range peers {
		if found, unusable := c.checkPeer(d, self, p); unusable {
			d.unusable = append(d.unusable, found)
			continue
		}

		for _, cidr := range p.PodCIDRs {
			src := hostnet.TunnelAddress(self, cidr.Addr())
			if c.Device == nil {
				src = netip.Addr{}
			} else if !src.IsValid() {
				continue // this node has no pods in this IP family
			}

			via, mac, err := c.NextHop(p, cidr)
			wrongFamily := via.Is4() && cidr.Addr().Is6()
			if err == nil && (!via.IsValid() || via.Zone() != "" || wrongFamily) {
				err = fmt.Errorf("gateway %v: not usable; give the node an address in the family of its pods", via)
			}
			if err != nil {
				d.unusable = append(d.unusable, problem(p.Name, "no-next-hop", cidr, err.Error()))
				continue
			}

			d.routes[cidr] = route{via: via, src: src}
			d.hops[cidr] = hop{route: d.routes[cidr], node: p.Name}
			switch {
			case mac != overlay.MAC{}:
				d.neighbors[hostnet.IPOf(via)] = hostnet.Neighbor{MAC: mac}
				d.fdb[hostnet.FDBKey{MAC: mac}] = hostnet.FDBEntry{Dst: hostnet.IPOf(p.Underlay)}
			case p.MAC == overlay.MAC{} && c.Description.DeviceKind == "vxlan":
				// The route stays, because a device that floods can resolve the gateway.
				d.unusable = append(d.unusable, problem(p.Name, overlay.BadMAC, cidr,
					"the node has no MAC address, so the tunnel gets no entries for it; set the Peer's MAC"))
			}
		}
	}
	return d
}

const (
	fixNoPrefix = "list the node's Pod CIDRs or, without pods, its tunnel IP as a /32 or /128"
	fixHostBits = "use the network address of a Pod CIDR, or a tunnel IP as a /32 or /128"
)

func isNetwork(p netip.Prefix) bool { return p.IsValid() && p == p.Masked() }

// checkSelf refuses a local node that has no tunnel address, or would get another one than its caller means.
func checkSelf(self overlay.Peer) error {
	if len(self.PodCIDRs) == 0 {
		return errors.New("PodCIDRs: missing; " + fixNoPrefix)
	}

	for _, cidr := range self.PodCIDRs {
		if !isNetwork(cidr) {
			return fmt.Errorf("pod CIDR %v: not a network address; %s", cidr, fixHostBits)
		}
	}
	return nil
}

// checkPeer finds the faults of a topology that was built by hand; [overlay.Plan] returns no such peer. Of two peers
// with the same value, the first one keeps it.
func (c Config) checkPeer(d desired, self, p overlay.Peer) (_ overlay.Problem, unusable bool) {
	if len(p.PodCIDRs) == 0 {
		message := fmt.Sprintf("node %q: PodCIDRs: missing; %s", p.Name, fixNoPrefix)
		return overlay.Problem{Node: p.Name, Kind: overlay.NoPodCIDR, Message: message}, true
	}

	for _, cidr := range p.PodCIDRs {
		if !isNetwork(cidr) {
			return problem(p.Name, overlay.BadPodCIDR, cidr, "not a network address; "+fixHostBits), true
		}
		if _, taken := d.routes[cidr]; taken || slices.Contains(self.PodCIDRs, cidr) {
			return problem(p.Name, overlay.PodCIDROverlap, cidr, "another node has it; give each node its own"), true
		}
	}

	// A VXLAN device sends all frames for a MAC address to one node.
	if c.Description.DeviceKind != "vxlan" || p.MAC == (overlay.MAC{}) {
		return overlay.Problem{}, false
	}
	other, taken := d.fdb[hostnet.FDBKey{MAC: p.MAC}]
	elsewhere := taken && other.Dst.Addr() != p.Underlay
	if elsewhere || p.MAC == self.MAC {
		message := fmt.Sprintf("node %q: MAC address %q: another node has it; give each node its own", p.Name, p.MAC)
		return overlay.Problem{Node: p.Name, Kind: overlay.MACCollision, Value: p.MAC.String(), Message: message}, true
	}
	return overlay.Problem{}, false
}

func problem(node, kind string, cidr netip.Prefix, reason string) overlay.Problem {
	message := fmt.Sprintf("node %q: pod CIDR %q: %s", node, cidr, reason)
	return overlay.Problem{Node: node, Kind: kind, Value: cidr.String(), Message: message}
}
