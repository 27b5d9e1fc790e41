package netif

import (
	"context"
	"net/netip"
)

// SetUp calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetUp].
func (n *Namespace) SetUp(name string) error { return n.Named(name).SetUp() }

// SetDown calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetDown].
func (n *Namespace) SetDown(name string) error { return n.Named(name).SetDown() }

// SetAlias calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetAlias].
func (n *Namespace) SetAlias(name, alias string) error { return n.Named(name).SetAlias(alias) }

// Orphaned calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Orphaned].
func (n *Namespace) Orphaned(name string) (bool, error) { return n.Named(name).Orphaned() }

// Addresses calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Addresses].
func (n *Namespace) Addresses(name string) ([]netip.Prefix, error) {
	return n.Named(name).Addresses()
}

// LinkLocal calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.LinkLocal].
func (n *Namespace) LinkLocal(name string) (netip.Addr, error) { return n.Named(name).LinkLocal() }

// AddAddresses calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.AddAddresses].
func (n *Namespace) AddAddresses(name string, addrs ...netip.Prefix) error {
	return n.Named(name).AddAddresses(addrs...)
}

// AddAddressesWith calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.AddAddressesWith].
func (n *Namespace) AddAddressesWith(name string, o AddressOptions, addrs ...netip.Prefix) error {
	return n.Named(name).AddAddressesWith(o, addrs...)
}

// DeleteAddresses calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.DeleteAddresses].
func (n *Namespace) DeleteAddresses(name string, addrs ...netip.Prefix) error {
	return n.Named(name).DeleteAddresses(addrs...)
}

// SetGateways calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetGateways].
func (n *Namespace) SetGateways(name string, gateways []netip.Prefix, force bool) (AddressChange, error) {
	return n.Named(name).SetGateways(gateways, force)
}

// RevertAddresses calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.RevertAddresses].
func (n *Namespace) RevertAddresses(name string, change AddressChange) error {
	return n.Named(name).RevertAddresses(change)
}

// IgnoreAdvertisements calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.IgnoreAdvertisements].
func (n *Namespace) IgnoreAdvertisements(name string) error {
	return n.Named(name).IgnoreAdvertisements()
}

// Announce calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Announce].
func (n *Namespace) Announce(name string, addrs ...netip.Addr) error {
	return n.Named(name).Announce(addrs...)
}

// Routes calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Routes].
func (n *Namespace) Routes(name string) ([]Route, error) { return n.Named(name).Routes() }

// AddRoutes calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.AddRoutes].
func (n *Namespace) AddRoutes(name string, routes ...Route) error {
	return n.Named(name).AddRoutes(routes...)
}

// AddRoutesBeside calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.AddRoutesBeside].
func (n *Namespace) AddRoutesBeside(name string, routes ...Route) error {
	return n.Named(name).AddRoutesBeside(routes...)
}

// DeleteRoutes calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.DeleteRoutes].
func (n *Namespace) DeleteRoutes(name string, routes ...Route) error {
	return n.Named(name).DeleteRoutes(routes...)
}

// Setting calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Setting].
func (n *Namespace) Setting(name, setting string) (string, error) {
	return n.Named(name).Setting(setting)
}

// SetSetting calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetSetting].
func (n *Namespace) SetSetting(name, setting, value string) (changed bool, err error) {
	return n.Named(name).SetSetting(setting, value)
}

// SetPort calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SetPort].
func (n *Namespace) SetPort(name, bridge string, o PortOptions) error {
	return n.Named(name).SetPort(n.Named(bridge), o)
}

// Port calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Port].
func (n *Namespace) Port(name string) (PortOptions, error) { return n.Named(name).Port() }

// Ports calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.Ports].
func (n *Namespace) Ports(bridge string) ([]Link, error) { return n.Named(bridge).Ports() }

// SpanningTree calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.SpanningTree].
func (n *Namespace) SpanningTree(bridge string) (bool, error) {
	return n.Named(bridge).SpanningTree()
}

// WaitRunning calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.WaitRunning].
func (n *Namespace) WaitRunning(ctx context.Context, name string) error {
	return n.Named(name).WaitRunning(ctx)
}

// WaitForwarding calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.WaitForwarding].
func (n *Namespace) WaitForwarding(ctx context.Context, port string) error {
	return n.Named(port).WaitForwarding(ctx)
}

// WaitAnswering calls the method of the interface with that name.
//
// Deprecated: Use [Namespace.Named] and [Interface.WaitAnswering].
func (n *Namespace) WaitAnswering(ctx context.Context, name string, addrs ...netip.Addr) error {
	return n.Named(name).WaitAnswering(ctx, addrs...)
}

// DeleteLink deletes the interface with that name, and succeeds if there is none.
//
// Deprecated: Use [Namespace.Named] and [Interface.Delete].
func (n *Namespace) DeleteLink(name string) error { return n.Named(name).Delete() }

// DeleteThen calls next between [Interface.BeginDelete] and its wait, unless the deletion fails. next runs on the
// calling goroutine, and may use the Namespace.
//
// Deprecated: Use [Interface.BeginDelete].
func (i Interface) DeleteThen(next func()) error {
	freed, err := i.BeginDelete()
	defer freed()
	if err == nil {
		next()
	}
	return err
}
