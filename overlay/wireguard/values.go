package wireguard

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// The values of the tables never contain a private key, because plans and logs print them.

// flaws lists the differences of an observed object from a correct one. The desired value is empty.
type flaws string

func (f *flaws) add(present bool, flaw string) {
	if present {
		*f += flaws(", " + flaw)
	}
}

// device is the WireGuard device.
type device struct {
	Port  int
	Local netip.Addr // the node's address, which determines the MTU
	Flaws flaws
}

func (d device) String() string { return fmt.Sprintf("port %d of %v%s", d.Port, d.Local, d.Flaws) }

// identity is the key of the node, in its file and on the device.
type identity struct {
	Published string // this node's public key in the topology; a change may complete a rotation
	Flaws     flaws
}

func (i identity) String() string {
	return fmt.Sprintf("private key, published as %s%s", cmp.Or(i.Published, "none"), i.Flaws)
}

// peer is a peer of the device; the key is its public key.
type peer struct {
	Endpoint  netip.AddrPort // invalid in a desired peer: any, as learned from its packets
	Allowed   []netip.Prefix // sorted
	Keepalive time.Duration
	Flaws     flaws

	Node string // only in a desired peer
}

func (p peer) equal(observed peer) bool {
	endpointMatches := !p.Endpoint.IsValid() || p.Endpoint == observed.Endpoint
	return endpointMatches && p.Keepalive == observed.Keepalive &&
		slices.Equal(p.Allowed, observed.Allowed) && observed.Flaws == ""
}

func (p peer) String() string {
	var words []string
	if p.Node != "" {
		words = append(words, p.Node)
	}
	if p.Endpoint.IsValid() {
		words = append(words, "at "+p.Endpoint.String())
	}
	words = append(words, fmt.Sprint("allowed ", p.Allowed))
	if p.Keepalive != 0 {
		words = append(words, "keepalive "+p.Keepalive.String())
	}
	return strings.Join(words, " ") + string(p.Flaws)
}

// route leads a Pod CIDR to the device.
type route struct {
	Src       netip.Addr
	MTU       int // of the peer; 0: unlimited
	DeviceMTU int // of an observed route; 0 in a desired route, which does not depend on the kernel
	Flaws     flaws
}

// onDevice returns the route as the kernel has it. Its MTU must not exceed the device's, which it would override.
func (r route) onDevice(deviceMTU int) route {
	r.DeviceMTU = deviceMTU
	if deviceMTU != 0 && r.MTU >= deviceMTU {
		r.MTU = 0
	}
	return r
}

func (r route) equal(observed route) bool { return r.onDevice(observed.DeviceMTU) == observed }

func (r route) String() string {
	s := fmt.Sprintf("encrypted, src %v", r.Src)
	if r.MTU != 0 {
		s += fmt.Sprintf(" mtu %d", r.MTU)
	}
	return s + string(r.Flaws)
}

// blackhole drops the packets for a prefix that the device does not get.
type blackhole struct{ Flaws flaws }

func (b blackhole) String() string { return "blackhole" + string(b.Flaws) }

// guarded is an element of one of the guard's nftables sets.
type guarded struct {
	Prefix netip.Prefix
	Own    bool // a Pod CIDR of this node, which is exempt from a guarded pod range
}

func (g guarded) String() string {
	if g.Own {
		return "allow " + g.Prefix.String()
	}
	return "only encrypted to " + g.Prefix.String()
}

func comparePrefix(a, b netip.Prefix) int {
	return cmp.Or(a.Addr().Compare(b.Addr()), cmp.Compare(a.Bits(), b.Bits()))
}

// protection is the desired state of the three tables that keep packets off the underlay.
type protection struct {
	routes     map[netip.Prefix]route
	blackholes map[netip.Prefix]blackhole
	guard      map[guarded]struct{}
}

// protectionFor returns the state for those of cidrs that belong to a peer, and for [Config].PodRanges.
func (x *peerIndex) protectionFor(cidrs []netip.Prefix) protection {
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

	ranges, _ := hostnet.SplitPodRanges(x.config.PodRanges, x.self)
	for _, cidr := range ranges {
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
		if want.Src.IsValid() { // otherwise the host may not support this IP family
			p.routes[cidr], p.blackholes[cidr] = want, blackhole{}
		}
	}
	return p
}

func (x *peerIndex) findings() reconcile.Findings {
	_, found := hostnet.SplitPodRanges(x.config.PodRanges, x.self)
	return found
}
