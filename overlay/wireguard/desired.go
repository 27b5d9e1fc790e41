package wireguard

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
)

// source returns the own tunnel address in the family of like; it is invalid if the node lacks such pods.
func source(self overlay.Peer, like netip.Addr) netip.Addr {
	for _, cidr := range self.PodCIDRs {
		if cidr.Addr().Is4() == like.Is4() {
			return cidr.Addr()
		}
	}
	return netip.Addr{}
}

// protection is the desired state of the three tables that keep packets off the underlay.
type protection struct {
	routes     map[netip.Prefix]route
	blackholes map[netip.Prefix]blackhole
	guard      map[guarded]struct{}
}

// protect returns the state for those Pod CIDRs that other nodes have, and for the ranges of pods.
func (r *roster) protect(cidrs []netip.Prefix) protection {
	p := protection{
		routes: make(map[netip.Prefix]route, len(cidrs)), blackholes: make(map[netip.Prefix]blackhole, len(cidrs)),
		guard: make(map[guarded]struct{}, len(cidrs)),
	}
	if r.config.ReceiveOnly {
		return p
	}
	for _, cidr := range r.self.PodCIDRs {
		p.guard[guarded{Prefix: cidr, Own: true}] = struct{}{}
	}
	for _, cidr := range r.config.PodRanges {
		if r.cutsOff(cidr) {
			continue
		}
		if p.guard[guarded{Prefix: cidr}] = struct{}{}; source(r.self, cidr.Addr()).IsValid() {
			p.blackholes[cidr] = blackhole{}
		}
	}
	for _, cidr := range cidrs {
		name, used := r.pods[cidr]
		if !used {
			continue
		}
		p.guard[guarded{Prefix: cidr}] = struct{}{}
		want := route{Src: source(r.self, cidr.Addr()), MTU: r.nodes[name].Tunnel.MTU}
		if want.MTU != 0 && cidr.Addr().Is6() {
			want.MTU = max(want.MTU, minMTU)
		}
		if want.Src.IsValid() { // otherwise the host may lack the family
			p.routes[cidr], p.blackholes[cidr] = want, blackhole{}
		}
	}
	return p
}

// cutsOff reports whether a guard for a range of pods would drop the packets between nodes.
func (r *roster) cutsOff(cidr netip.Prefix) bool {
	return cidr.Contains(r.self.Underlay) || cidr.Contains(r.self.Alternate)
}

func (r *roster) warnings() (found []string) {
	for _, cidr := range r.config.PodRanges {
		if r.cutsOff(cidr) {
			found = append(found, fmt.Sprintf("pod range %v: contains the address of this node, so it is not guarded; "+
				"name only ranges of pods", cidr))
		}
	}
	return found
}

const (
	ipv4Forwarding = "net/ipv4/ip_forward"
	ipv6Forwarding = "net/ipv6/conf/all/forwarding"
	rpStrict       = "1" // of rp_filter (ip-sysctl.rst); 0 disables the filter
	rpLoose        = "2"
)

func linkSysctl(link, name string) string { return "net/ipv4/conf/" + link + "/" + name }

// sysctls returns the settings that the pods of the node need.
func (c Config) sysctls(self overlay.Peer) map[string]string {
	all := map[string]string{}
	if source(self, netip.IPv4Unspecified()).IsValid() {
		all[linkSysctl(c.Device, "rp_filter")] = rpLoose // packets from the addresses of nodes arrive there, too
		if !c.SkipForwarding {
			all[ipv4Forwarding], all[linkSysctl(c.Device, "forwarding")] = "1", "1"
		}
	}
	if source(self, netip.IPv6Unspecified()).IsValid() && !c.SkipForwarding {
		all[ipv6Forwarding] = "1"
	}
	return all
}
