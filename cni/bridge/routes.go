package bridge

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
)

// addGateways adds the gateways of the container beside the gateways of the other ranges of its range sets.
func (a *attachment) addGateways(bridge netif.Link) (netif.AddressChange, error) {
	has, err := pair.GatewaysOf(a.gateway, a.Layout.Gateways())
	if err != nil {
		return netif.AddressChange{}, err
	}

	wanted := a.Layout.GatewaysBeside(has)
	change, err := a.gateway.SetGateways(wanted, a.config.ForceAddress)
	if err != nil {
		return change, err
	}

	for _, addr := range has {
		isOtherSubnet := addr.Addr().Is4() && !addr.IsSingleIP() && !inet.AnyCovers(wanted, addr)
		switch {
		case slices.Contains(change.Removed, addr):
			a.Log.Warn("forceAddress has removed an address", "interface", a.config.gatewayName(), "address", addr)
		case isOtherSubnet && ownBridge(bridge):
			// A range was removed, or an agent has added one before the runtime has read the new configuration.
			a.Log.Warn("the bridge has an address of a range that is not configured", "address", addr)
		}
	}
	return change, nil
}

// subnetRoutes returns the node's routes to the subnets with a link-local gateway. The kernel derives the routes to the
// other subnets from their gateway addresses.
func subnetRoutes(l pair.Layout) (routes []netif.Route) {
	for _, ip := range l.IPs {
		if pair.LinkLocal(ip.Gateway) {
			routes = append(routes, netif.Route{Dst: ip.Address.Masked()})
		}
	}
	return routes
}

// missingRoutes returns the routes of subnetRoutes that the interface lacks.
func missingRoutes(gateway netif.Interface, l pair.Layout) ([]netif.Route, error) {
	wanted := subnetRoutes(l)
	if len(wanted) == 0 {
		return nil, nil
	}

	has, err := gateway.Routes()
	return slices.DeleteFunc(wanted, func(r netif.Route) bool {
		return slices.ContainsFunc(has, func(h netif.Route) bool { return h.Dst == r.Dst && !h.Via.IsValid() })
	}), err
}

// routeSubnets adds the missing routes of subnetRoutes. The caller holds the node's lock.
func (a *attachment) routeSubnets() error {
	missing, err := missingRoutes(a.gateway, a.Layout)
	if err != nil || len(missing) == 0 {
		return err
	}

	err = a.undoUnlessJoined("remove the routes to the subnets", func(node *netif.Namespace, _ netif.Interface) error {
		return node.Named(a.config.gatewayName()).DeleteRoutes(missing...)
	})
	if err != nil {
		return err
	}
	return a.gateway.AddRoutesBeside(missing...)
}

func hostRoute(addr netip.Addr) netif.Route {
	return netif.Route{Dst: netip.PrefixFrom(addr, addr.BitLen())}
}

// routeShadowed adds a host route for each container IP that the node would otherwise route to another bridge.
// The bridge of a former network keeps its route to the subnet, which its remaining containers need.
func (a *attachment) routeShadowed() error {
	for _, addr := range pair.Hosts(a.Layout.Addresses()) {
		other, err := a.Node.LinkTo(addr)
		if err != nil || other.Kind != "bridge" || other.Name == a.config.bridge() { // the main table need not have a route
			continue
		}

		subnets, err := a.Node.On(other).Addresses()
		if err != nil && !errors.Is(err, netif.ErrNotFound) {
			return err
		}
		if !slices.ContainsFunc(subnets, func(p netip.Prefix) bool { return p.Contains(addr) }) {
			continue
		}

		own, err := a.gateway.Link()
		if err != nil || own.Master != other.Master { // a VRF has its own routes
			return err
		}

		a.Log.Warn(
			"another bridge has the same subnet, and its containers cannot reach this one; delete that bridge once it is empty",
			"bridge", other.Name, "address", addr)
		a.Undo("remove the route to the container", func(_ context.Context, node *netif.Namespace) error {
			return node.Named(a.config.gatewayName()).DeleteRoutes(hostRoute(addr))
		})
		if err := a.gateway.AddRoutesBeside(hostRoute(addr)); err != nil {
			return err
		}
	}
	return nil
}

// deleteHostRoutes deletes the routes of routeShadowed. Without a previous result they stay, and lead to the bridge
// just as the subnet's route does.
func deleteHostRoutes(a *pair.Attachment, c Config) error {
	if !c.gateway() {
		return nil
	}

	var routes []netif.Route
	for _, ip := range a.Recorded().IPs {
		if !ip.Address.IsSingleIP() {
			routes = append(routes, hostRoute(ip.Address.Addr()))
		}
	}
	return a.Node.Named(c.gatewayName()).DeleteRoutes(routes...)
}
