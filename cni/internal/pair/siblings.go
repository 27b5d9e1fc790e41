package pair

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
)

// A Sibling is another range of the range set from which a container has an address. Its containers belong to the same
// network.
type Sibling struct {
	Of      cni.IP       // the container's address
	Gateway netip.Prefix // of the range, with the length of its subnet; the subnet, if the gateway is not in it
}

// gateway returns the value for Sibling.Gateway.
func (r configuredRange) gateway() netip.Prefix {
	subnet, gateway := r.subnet(), r.gatewayAddr()
	if !subnet.Contains(gateway) {
		return subnet
	}
	return netip.PrefixFrom(gateway, subnet.Bits())
}

// rangeSets has the gateways of each range set, under the subnet of each of its ranges.
type rangeSets map[netip.Prefix][][]netip.Prefix

// indexRangeSets returns the range sets of a configuration. It returns none for keys of another form.
func indexRangeSets(config []byte) rangeSets {
	c, sets := rangesOf(config), rangeSets{}
	for _, set := range append(c.RuntimeConfig.IPRanges, c.IPAM.Ranges...) {
		var gateways []netip.Prefix
		subnets := map[netip.Prefix]bool{}
		for _, r := range set {
			if gateway := r.gateway(); gateway.IsValid() {
				gateways = append(gateways, gateway)
				subnets[gateway.Masked()] = true
			}
		}

		for subnet := range subnets {
			sets[subnet] = append(sets[subnet], gateways)
		}
	}
	return sets
}

// siblingsOf returns the siblings of addresses.
func (s rangeSets) siblingsOf(ips []cni.IP) (siblings []Sibling) {
	own := map[netip.Prefix]bool{}
	for _, gateway := range gatewaysOf(ips) {
		own[gateway] = true
	}

	for _, ip := range ips {
		for _, gateway := range slices.Concat(s[ip.Address.Masked()]...) {
			if gateway.Addr().Is4() == ip.Address.Addr().Is4() && !own[gateway] {
				siblings = append(siblings, Sibling{Of: ip, Gateway: gateway})
			}
		}
	}
	return siblings
}

// A prefixSet maps its masked members to true, and the wider prefixes that contain one to false.
type prefixSet map[netip.Prefix]bool

func (s prefixSet) add(p netip.Prefix) {
	s[p.Masked()] = true
	for bits := p.Bits() - 1; bits >= 0; bits-- {
		wider := netip.PrefixFrom(p.Addr(), bits).Masked()
		if _, known := s[wider]; known {
			return
		}
		s[wider] = false
	}
}

func (s prefixSet) covers(p netip.Prefix) bool {
	for bits := range p.Bits() + 1 {
		if s[netip.PrefixFrom(p.Addr(), bits).Masked()] {
			return true
		}
	}
	return false
}

func (s prefixSet) overlaps(p netip.Prefix) bool {
	_, hasMember := s[p.Masked()]
	return hasMember || s.covers(p)
}

// otherSubnets returns the subnets of the siblings of an address, without its own subnet and without duplicates.
func (l *Layout) otherSubnets(ip cni.IP) (subnets []netip.Prefix) {
	chosen := prefixSet{}
	for _, s := range l.Siblings {
		subnet := s.Gateway.Masked()
		if s.Of.Address == ip.Address && !subnet.Overlaps(ip.Address) && !chosen.overlaps(subnet) {
			chosen.add(subnet)
			subnets = append(subnets, subnet)
		}
	}
	return subnets
}

// routeSiblings adds routes through the node to the siblings that no route covers, as without a default route.
func (l *Layout) routeSiblings() {
	if len(l.Siblings) == 0 {
		return
	}

	routed := prefixSet{}
	for _, r := range l.Routes {
		routed.add(r.Dst)
	}

	for _, ip := range l.IPs {
		for _, subnet := range l.otherSubnets(ip) {
			if !routed.covers(subnet) {
				routed.add(subnet)
				l.Routes = append(l.Routes, cni.Route{Dst: subnet, GW: ip.Gateway})
			}
		}
	}
}

// GatewaysBeside returns the gateways, and the gateways of siblings that are among the addresses of an interface.
func (l *Layout) GatewaysBeside(has []netip.Prefix) []netip.Prefix {
	gateways := l.Gateways()
	for _, s := range l.Siblings {
		if slices.Contains(has, s.Gateway) {
			gateways = append(gateways, s.Gateway)
		}
	}
	return gateways
}

// exemptSiblings exempts the packets to the siblings from masquerading.
func (a *Attachment) exemptSiblings() error {
	if !a.Masquerade {
		return nil
	}
	for _, ip := range a.Layout.IPs {
		if err := a.rules.Masquerade.Exempt(a.ruleOwner(), ip.Address.Addr(), a.Layout.otherSubnets(ip)...); err != nil {
			return err
		}
	}
	return nil
}
