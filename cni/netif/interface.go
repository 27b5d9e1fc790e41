package netif

import (
	"context"
	"net/netip"
)

// Interface is a handle on one interface of a [Namespace], with the methods that the
// Namespace has for a name. It finds the interface by its index, which saves the request
// for the name, and never reaches another interface that later gets the same name. The
// error for a deleted interface matches [ErrNotFound]. Settings and the waits for
// addresses are the exception: the kernel identifies them by name.
//
// An Interface is a value without resources of its own, and as safe for concurrent use as
// its Namespace.
type Interface struct {
	in   *Namespace // that finds this interface without a request
	link Link
}

// Interface looks the interface up. The error matches [ErrNotFound] when it does not exist.
func (n *Namespace) Interface(name string) (Interface, error) {
	link, err := n.Link(name)
	return n.On(link), err
}

// On returns the handle for an interface that a method returned. It does not send a
// request to the kernel.
func (n *Namespace) On(link Link) Interface { return Interface{n.withLinks(link), link} }

// Name returns the name of the interface at the time when the handle was created.
func (i Interface) Name() string { return i.link.Name }

// Index returns the index of the interface in its namespace, by which other libraries find it.
func (i Interface) Index() int { return i.link.Index }

// Link reads the interface again; see [Namespace.Link].
func (i Interface) Link() (Link, error) { return i.in.Link(i.Name()) }

// Delete is [Namespace.DeleteLink].
func (i Interface) Delete() error { return i.in.DeleteLink(i.Name()) }

// SetUp is [Namespace.SetUp].
func (i Interface) SetUp() error { return i.in.SetUp(i.Name()) }

// SetDown is [Namespace.SetDown].
func (i Interface) SetDown() error { return i.in.SetDown(i.Name()) }

// SetAlias is [Namespace.SetAlias].
func (i Interface) SetAlias(alias string) error { return i.in.SetAlias(i.Name(), alias) }

// Orphaned is [Namespace.Orphaned].
func (i Interface) Orphaned() (bool, error) { return i.in.Orphaned(i.Name()) }

// Addresses is [Namespace.Addresses].
func (i Interface) Addresses() ([]netip.Prefix, error) { return i.in.Addresses(i.Name()) }

// LinkLocal is [Namespace.LinkLocal].
func (i Interface) LinkLocal() (netip.Addr, error) { return i.in.LinkLocal(i.Name()) }

// AddAddresses is [Namespace.AddAddresses].
func (i Interface) AddAddresses(addrs ...netip.Prefix) error {
	return i.in.AddAddresses(i.Name(), addrs...)
}

// AddAddressesWith is [Namespace.AddAddressesWith].
func (i Interface) AddAddressesWith(o AddressOptions, addrs ...netip.Prefix) error {
	return i.in.AddAddressesWith(i.Name(), o, addrs...)
}

// DeleteAddresses is [Namespace.DeleteAddresses].
func (i Interface) DeleteAddresses(addrs ...netip.Prefix) error {
	return i.in.DeleteAddresses(i.Name(), addrs...)
}

// SetGateways is [Namespace.SetGateways].
func (i Interface) SetGateways(gateways []netip.Prefix, force bool) (AddressChange, error) {
	return i.in.SetGateways(i.Name(), gateways, force)
}

// RevertAddresses is [Namespace.RevertAddresses].
func (i Interface) RevertAddresses(change AddressChange) error {
	return i.in.RevertAddresses(i.Name(), change)
}

// IgnoreAdvertisements is [Namespace.IgnoreAdvertisements].
func (i Interface) IgnoreAdvertisements() error { return i.in.IgnoreAdvertisements(i.Name()) }

// Announce is [Namespace.Announce].
func (i Interface) Announce(addrs ...netip.Addr) error { return i.in.Announce(i.Name(), addrs...) }

// Routes is [Namespace.Routes].
func (i Interface) Routes() ([]Route, error) { return i.in.Routes(i.Name()) }

// AddRoutes is [Namespace.AddRoutes].
func (i Interface) AddRoutes(routes ...Route) error { return i.in.AddRoutes(i.Name(), routes...) }

// AddRoutesBeside is [Namespace.AddRoutesBeside].
func (i Interface) AddRoutesBeside(routes ...Route) error {
	return i.in.AddRoutesBeside(i.Name(), routes...)
}

// DeleteRoutes is [Namespace.DeleteRoutes].
func (i Interface) DeleteRoutes(routes ...Route) error {
	return i.in.DeleteRoutes(i.Name(), routes...)
}

// Setting is [Namespace.Setting].
func (i Interface) Setting(setting string) (string, error) { return i.in.Setting(i.Name(), setting) }

// SetSetting is [Namespace.SetSetting].
func (i Interface) SetSetting(setting, value string) (changed bool, err error) {
	return i.in.SetSetting(i.Name(), setting, value)
}

// SetPort makes the interface a port of the bridge; see [Namespace.SetPort].
func (i Interface) SetPort(bridge Interface, o PortOptions) error {
	return i.in.withLinks(i.link, bridge.link).SetPort(i.Name(), bridge.Name(), o)
}

// Port is [Namespace.Port].
func (i Interface) Port() (PortOptions, error) { return i.in.Port(i.Name()) }

// Ports returns the ports of the bridge; see [Namespace.Ports].
func (i Interface) Ports() ([]Link, error) { return i.in.Ports(i.Name()) }

// SpanningTree is [Namespace.SpanningTree].
func (i Interface) SpanningTree() (bool, error) { return i.in.SpanningTree(i.Name()) }

// WaitRunning is [Namespace.WaitRunning].
func (i Interface) WaitRunning(ctx context.Context) error { return i.in.WaitRunning(ctx, i.Name()) }

// WaitForwarding is [Namespace.WaitForwarding].
func (i Interface) WaitForwarding(ctx context.Context) error {
	return i.in.WaitForwarding(ctx, i.Name())
}

// WaitAnswering is [Namespace.WaitAnswering].
func (i Interface) WaitAnswering(ctx context.Context, addrs ...netip.Addr) error {
	return i.in.WaitAnswering(ctx, i.Name(), addrs...)
}
