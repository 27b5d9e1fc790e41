package pair

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// MinIPv6MTU is the minimum MTU of an interface with IPv6, in bytes (RFC 8200).
const MinIPv6MTU = 1280

// Layout has the addresses and routes of the container's interface: the answer of the IPAM
// plugin, completed from the configuration.
type Layout struct {
	IPs    []cni.IP
	Routes []cni.Route // of the result
	DNS    cni.DNS

	Siblings []Sibling // only during an ADD

	offLink bool
}

// buildLayout returns the layout of one attachment. allocated is nil without an IPAM plugin.
func (c Config) buildLayout(allocated *cni.Result) (Layout, error) {
	if allocated == nil {
		return Layout{DNS: c.DNS}, nil
	}
	if len(allocated.IPs) == 0 {
		return Layout{}, &cni.FieldError{Key: "ipam.type", Value: c.IPAM, Reason: "the plugin returned no address",
			Fix: "configure a range with free addresses"}
	}

	own := allocated.Clone()
	l := Layout{IPs: own.IPs, Routes: own.Routes, DNS: own.DNS, offLink: c.OffLink}
	if hasDNS(c.DNS) {
		l.DNS = c.DNS
	}

	for i := range l.IPs {
		if err := c.completeIP(&l.IPs[i]); err != nil {
			return Layout{}, err
		}
	}

	if c.DefaultRoute {
		l.addDefaultRoutes()
	}
	if c.rangeSets != nil {
		l.Siblings = c.rangeSets().siblingsOf(l.IPs)
	}
	if c.Gateway {
		l.routeSiblings()
	}
	return l, nil
}

// completeIP sets the gateway if the node is the gateway, and refuses an address that does
// not work with the kernel or the node.
func (c Config) completeIP(ip *cni.IP) error {
	if c.MTU != 0 && c.MTU < MinIPv6MTU && ip.Address.Addr().Is6() {
		return &cni.FieldError{Key: "mtu", Value: c.MTU,
			Reason: fmt.Sprintf("the container gets the IPv6 address %s, and IPv6 needs an MTU of %d", ip.Address, MinIPv6MTU),
			Fix:    fmt.Sprintf("use at least %d, or a range without IPv6", MinIPv6MTU)}
	}
	if !c.Gateway {
		return nil
	}

	given := ip.Gateway.IsValid()
	if !given {
		ip.Gateway = ip.Address.Masked().Addr().Next()
	}

	mayBeOutside := given && c.OffLink // subnetRoutes adds a route to such a gateway
	switch {
	case LinkLocal(ip.Gateway) && ip.Address.Addr().Is6() && ip.Gateway != ip.Address.Addr():
		return nil
	case !ip.Address.Contains(ip.Gateway) && !mayBeOutside:
		return c.gatewayError(ip, "is outside the subnet, so the node cannot act as the gateway")
	case ip.Gateway == ip.Address.Addr():
		return c.gatewayError(ip, "is the container's own address")
	}
	return nil
}

func (c Config) gatewayError(ip *cni.IP, reason string) error {
	fix := "correct the range's gateway"
	if !c.OffLink {
		fix += ", or set isGateway and isDefaultGateway to false"
	}
	return &cni.FieldError{Key: "ipam.type", Value: c.IPAM,
		Reason: fmt.Sprintf("the plugin returned the address %s, whose gateway %s %s",
			ip.Address, ip.Gateway, reason), Fix: fix}
}

// addDefaultRoutes adds a default route for each family without one.
func (l *Layout) addDefaultRoutes() {
	for _, ip := range l.IPs {
		dst := netip.PrefixFrom(netip.IPv4Unspecified(), 0)
		if ip.Address.Addr().Is6() {
			dst = netip.PrefixFrom(netip.IPv6Unspecified(), 0)
		}
		if !slices.ContainsFunc(l.Routes, func(r cni.Route) bool { return r.Dst.Masked() == dst }) {
			l.Routes = append(l.Routes, cni.Route{Dst: dst, GW: ip.Gateway})
		}
	}
}

// Addresses returns the addresses of the container, with the lengths of their subnets.
func (l *Layout) Addresses() []netip.Prefix {
	addrs := make([]netip.Prefix, len(l.IPs))
	for i, ip := range l.IPs {
		addrs[i] = ip.Address
	}
	return addrs
}

// LinkLocal reports whether a gateway is an IPv6 link-local address, which every interface reaches without a route.
func LinkLocal(gateway netip.Addr) bool { return gateway.Is6() && gateway.IsLinkLocalUnicast() }

// Gateways returns the gateway addresses, with the lengths of their subnets.
func (l *Layout) Gateways() []netip.Prefix { return gatewaysOf(l.IPs) }

func gatewaysOf(ips []cni.IP) []netip.Prefix {
	var gateways []netip.Prefix
	for _, ip := range ips {
		switch {
		case LinkLocal(ip.Gateway):
			gateways = append(gateways, netip.PrefixFrom(ip.Gateway, 64))
		case ip.Gateway.IsValid():
			gateways = append(gateways, netip.PrefixFrom(ip.Gateway, ip.Address.Bits()))
		}
	}
	return gateways
}

// GatewaysOf returns the addresses of an interface to compare with the wanted gateways: the global addresses,
// and the wanted link-local ones that it has.
func GatewaysOf(i netif.Interface, wanted []netip.Prefix) ([]netip.Prefix, error) {
	has, err := i.Addresses()
	for _, gateway := range wanted {
		if err != nil || !LinkLocal(gateway.Addr()) {
			continue
		}
		var locals []netip.Addr
		if locals, err = i.LinkLocals(); slices.Contains(locals, gateway.Addr()) {
			has = append(has, gateway)
		}
	}
	return has, err
}

// Hosts returns the addresses without the lengths of their subnets.
func Hosts(prefixes []netip.Prefix) []netip.Addr {
	addrs := make([]netip.Addr, len(prefixes))
	for i, p := range prefixes {
		addrs[i] = p.Addr()
	}
	return addrs
}

// kernelRoutes returns the routes of the result to set, without the routes of subnetRoutes.
func (l *Layout) kernelRoutes() []netif.Route {
	routes := ifconfig.Routes(&cni.Result{IPs: l.IPs, Routes: l.Routes})
	if !l.offLink {
		return routes
	}

	return slices.DeleteFunc(routes, func(r netif.Route) bool {
		direct := !r.Via.IsValid() || r.Via.IsUnspecified()
		toSubnet := slices.ContainsFunc(l.IPs, func(ip cni.IP) bool { return ip.Address.Masked() == r.Dst })
		return direct && toSubnet && r.Validate() == nil // an invalid route stays, so that the ADD refuses it
	})
}

// subnetRoutes returns the routes to the other hosts of the subnets through the gateways.
func (l *Layout) subnetRoutes() []netif.Route {
	var routes []netif.Route
	for _, ip := range l.IPs {
		gateway := netip.PrefixFrom(ip.Gateway, ip.Gateway.BitLen())
		if !LinkLocal(ip.Gateway) {
			routes = append(routes, netif.Route{Dst: gateway})
		}
		if subnet := ip.Address.Masked(); subnet != gateway && !ip.Address.IsSingleIP() {
			routes = append(routes, netif.Route{Dst: subnet, Via: ip.Gateway})
		}
	}
	return routes
}

// hasDNS reports whether a configuration or result has DNS settings. An empty list counts: it
// means "none".
func hasDNS(d cni.DNS) bool {
	return d.Nameservers != nil || d.Search != nil || d.Options != nil || d.Domain != ""
}
