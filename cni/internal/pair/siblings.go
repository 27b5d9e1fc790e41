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

// siblingsOf returns the siblings of addresses in a configuration. It returns none for keys of another form.
func siblingsOf(config []byte, ips []cni.IP) (siblings []Sibling) {
	c := rangesOf(config)
	for _, set := range append(c.RuntimeConfig.IPRanges, c.IPAM.Ranges...) {
		for _, ip := range ips {
			has := func(r configuredRange) bool { return r.gateway().Masked() == ip.Address.Masked() }
			if !slices.ContainsFunc(set, has) {
				continue
			}

			for _, r := range set {
				if gateway := r.gateway(); gateway.IsValid() && gateway.Addr().Is4() == ip.Address.Addr().Is4() {
					siblings = append(siblings, Sibling{Of: ip, Gateway: gateway})
				}
			}
		}
	}

	return slices.DeleteFunc(siblings, func(s Sibling) bool { return slices.Contains(gatewaysOf(ips), s.Gateway) })
}

// otherSubnets returns the subnets of the siblings of an address, without its own subnet and without duplicates.
func (l *Layout) otherSubnets(ip cni.IP) (subnets []netip.Prefix) {
	for _, s := range l.Siblings {
		subnet := s.Gateway.Masked()
		if s.Of.Address == ip.Address && !subnet.Overlaps(ip.Address) && !slices.ContainsFunc(subnets, subnet.Overlaps) {
			subnets = append(subnets, subnet)
		}
	}
	return subnets
}

// routeSiblings adds routes through the node to the siblings that no route covers, as without a default route.
func (l *Layout) routeSiblings() {
	for _, ip := range l.IPs {
		for _, subnet := range l.otherSubnets(ip) {
			covers := func(r cni.Route) bool { return r.Dst.Bits() <= subnet.Bits() && r.Dst.Overlaps(subnet) }
			if !slices.ContainsFunc(l.Routes, covers) {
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
