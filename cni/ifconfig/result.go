package ifconfig

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// Apply adds all addresses of the result to an interface, sets it up and adds the routes of
// [Routes]. If another interface already has a route to the same destination, the new route is
// added beside it: a second network of a container may have a default route, too.
func Apply(i netif.Interface, r *cni.Result) error {
	var addrs []netip.Prefix
	for _, ip := range r.IPs {
		addrs = append(addrs, ip.Address)
	}

	if err := i.AddAddresses(addrs...); err != nil {
		return err
	}
	if err := i.SetUp(); err != nil {
		return err
	}
	return i.AddRoutesBeside(Routes(r)...)
}

// Routes returns the routes of a result in the form for the kernel. A route without a gateway
// gets the first gateway of its family, unless its destination is the subnet of an address, or
// its scope is the link. The gateways 0.0.0.0 and "::" also stand for a destination on the link.
// A route with a list of next hops, the key gws, fails [netif.Route.Validate], so it cannot be added.
func Routes(r *cni.Result) []netif.Route {
	const linkScope = 253 // RT_SCOPE_LINK; higher values are narrower scopes

	routes := make([]netif.Route, len(r.Routes))
	for i, route := range r.Routes {
		routes[i] = netif.Route{Dst: route.Dst, Via: route.GW, MTU: route.MTU, AdvMSS: route.AdvMSS,
			Priority: route.Priority, Table: route.Table, Scope: route.Scope}
		onLink := route.Scope != nil && *route.Scope >= linkScope
		if !route.GW.IsValid() && !onLink {
			routes[i].Via = gatewayFor(r.IPs, route.Dst)
		}

		if gws, ok := route.Extra["gws"]; ok {
			_ = routes[i].UnmarshalJSON(fmt.Appendf(nil, `{"gws": %s}`, gws)) // any JSON value decodes
		}
	}
	return routes
}

// gatewayFor returns the first gateway of the destination's family, or the zero Addr for a destination on the link.
func gatewayFor(ips []cni.IP, dst netip.Prefix) (via netip.Addr) {
	for _, ip := range ips {
		toGateway := ip.Gateway.IsValid() && dst.IsSingleIP() && dst.Addr() == ip.Gateway
		switch {
		case ip.Address.Masked() == dst.Masked(), toGateway:
			return netip.Addr{}
		case !via.IsValid() && ip.Gateway.IsValid() && ip.Gateway.Is4() == dst.Addr().Is4():
			via = ip.Gateway
		}
	}
	return via
}

// Record adds the interfaces of an attachment to its result: the interfaces on the node, if any,
// and the container's interface in the namespace netns. The container's interface gets all
// addresses without an interface.
func Record(r *cni.Result, netns string, container netif.Link, node ...netif.Link) {
	for _, link := range node {
		r.AddInterface(resultInterface(link, "")) // no sandbox: a host interface
	}

	index := r.AddInterface(resultInterface(container, netns))
	for i := range r.IPs {
		if r.IPs[i].Interface == nil {
			r.IPs[i].Interface = index
		}
	}
}

func resultInterface(link netif.Link, sandbox string) cni.Interface {
	return cni.Interface{Name: link.Name, MAC: link.MAC.String(), MTU: link.MTU, Sandbox: sandbox}
}
