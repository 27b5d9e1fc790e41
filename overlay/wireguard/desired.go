package wireguard

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// protection is the desired state of the three tables that keep packets off the underlay.
type protection struct {
	routes     map[netip.Prefix]route
	blackholes map[netip.Prefix]blackhole
	guard      map[guarded]struct{}
}

// protect returns the state for those Pod CIDRs that other nodes have, and for the ranges of pods.
func (x *peerIndex) protect(cidrs []netip.Prefix) protection {
	p := protection{
		routes: make(map[netip.Prefix]route, len(cidrs)), blackholes: make(map[netip.Prefix]blackhole, len(cidrs)),
		guard: make(map[guarded]struct{}, len(cidrs)),
	}
	if x.config.ReceiveOnly {
		return p
	}
	for _, cidr := range x.self.PodCIDRs {
		p.guard[guarded{Prefix: cidr, Own: true}] = struct{}{}
	}
	for _, cidr := range x.config.PodRanges {
		if x.cutsOff(cidr) {
			continue
		}
		p.guard[guarded{Prefix: cidr}] = struct{}{}
		if hostnet.TunnelAddress(x.self, cidr.Addr()).IsValid() {
			p.blackholes[cidr] = blackhole{}
		}
	}
	for _, cidr := range cidrs {
		node, used := x.nodes[x.pods.Owner(cidr)]
		if !used {
			continue
		}
		p.guard[guarded{Prefix: cidr}] = struct{}{}
		want := route{Src: hostnet.TunnelAddress(x.self, cidr.Addr()), MTU: node.Tunnel.MTU}
		if want.MTU != 0 && cidr.Addr().Is6() {
			want.MTU = max(want.MTU, hostnet.MinIPv6MTU)
		}
		if want.Src.IsValid() { // otherwise the host may lack the family
			p.routes[cidr], p.blackholes[cidr] = want, blackhole{}
		}
	}
	return p
}

// cutsOff reports whether a guard for a range of pods would drop the packets between nodes.
func (x *peerIndex) cutsOff(cidr netip.Prefix) bool {
	return cidr.Contains(x.self.Underlay) || cidr.Contains(x.self.Alternate)
}

func (x *peerIndex) findings() (found reconcile.Findings) {
	for _, cidr := range x.config.PodRanges {
		if x.cutsOff(cidr) {
			found = append(found, reconcile.Finding{
				Code: codeUnguardedRange, Subject: cidr.String(),
				Message: fmt.Sprintf("pod range %v: contains the address of this node, so it is not guarded", cidr),
				Fix:     "name only ranges of pods",
			})
		}
	}
	return found
}
