package routed

import (
	"fmt"
	"net/netip"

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

// desiredState returns the routes, neighbors and FDB entries for the peers' Pod CIDRs. A Pod CIDR without a usable
// next hop gets a problem instead.
func (c Config) desiredState(self overlay.Peer, peers []overlay.Peer) desired {
	d := desired{
		routes: make(map[netip.Prefix]route, len(peers)), hops: make(map[netip.Prefix]hop, len(peers)),
		neighbors: map[hostnet.IP]hostnet.Neighbor{}, fdb: map[hostnet.FDBKey]hostnet.FDBEntry{},
	}

	for _, p := range peers {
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
			if mac != (overlay.MAC{}) {
				d.neighbors[hostnet.IPOf(via)] = hostnet.Neighbor{MAC: mac}
				d.fdb[hostnet.FDBKey{MAC: mac}] = hostnet.FDBEntry{Dst: hostnet.IPOf(p.Underlay)}
			}
		}
	}
	return d
}

func problem(node, kind string, cidr netip.Prefix, reason string) overlay.Problem {
	message := fmt.Sprintf("node %q: pod CIDR %q: %s", node, cidr, reason)
	return overlay.Problem{Node: node, Kind: kind, Value: cidr.String(), Message: message}
}
