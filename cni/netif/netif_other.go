//go:build !linux

package netif

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
)

var errUnsupported = fmt.Errorf("network interfaces of containers need Linux: %w", errors.ErrUnsupported)

// Namespace cannot exist on this platform; see the Linux documentation.
type Namespace struct{}

// Current is not supported on this platform.
func Current() (*Namespace, error) { return nil, errUnsupported }

// Open is not supported on this platform.
func Open(string) (*Namespace, error) { return nil, errUnsupported }

// CheckVacant is not supported on this platform.
func CheckVacant(string, ...string) error { return errUnsupported }

// Verify is not supported on this platform.
func Verify(context.Context, string, string, []netip.Prefix, []netip.Prefix) error {
	return errUnsupported
}

// Close does nothing.
func (n *Namespace) Close() {}

// WithUndo returns n.
func (n *Namespace) WithUndo(func(string, func(context.Context) error)) *Namespace { return n }

// Do is not supported on this platform and does not run fn.
func (n *Namespace) Do(func() error) error { return errUnsupported }

// Netlink is not supported on this platform and does not run fn.
func (n *Namespace) Netlink(func(*netlink.Handle) error) error { return errUnsupported }

// WithFd is not supported on this platform and does not run fn.
func (n *Namespace) WithFd(func(fd int) error) error { return errUnsupported }

// Lock is not supported on this platform.
func (n *Namespace) Lock(context.Context) (unlock func(), err error) { return nil, errUnsupported }

// RLock is not supported on this platform.
func (n *Namespace) RLock(context.Context) (unlock func(), err error) { return nil, errUnsupported }

// TryLock is not supported on this platform.
func (n *Namespace) TryLock(string) (unlock func(), err error) { return nil, errUnsupported }

// Link is not supported on this platform.
func (n *Namespace) Link(string) (Link, error) { return Link{}, errUnsupported }

// LinkByIndex is not supported on this platform.
func (n *Namespace) LinkByIndex(int) (Link, error) { return Link{}, errUnsupported }

// LinkTo is not supported on this platform.
func (n *Namespace) LinkTo(netip.Addr) (Link, error) { return Link{}, errUnsupported }

// Links is not supported on this platform.
func (n *Namespace) Links() ([]Link, error) { return nil, errUnsupported }

// Snapshot is not supported on this platform.
func (n *Namespace) Snapshot(context.Context) ([]Link, error) { return nil, errUnsupported }

// DeleteLink is not supported on this platform.
func (n *Namespace) DeleteLink(string) error { return errUnsupported }

// SetUp is not supported on this platform.
func (i Interface) SetUp() error { return errUnsupported }

// SetDown is not supported on this platform.
func (i Interface) SetDown() error { return errUnsupported }

// SetAlias is not supported on this platform.
func (i Interface) SetAlias(string) error { return errUnsupported }

// WaitRunning is not supported on this platform.
func (i Interface) WaitRunning(context.Context) error { return errUnsupported }

// WaitAnswering is not supported on this platform.
func (i Interface) WaitAnswering(context.Context, ...netip.Addr) error {
	return errUnsupported
}

// EnsureBridge is not supported on this platform.
func (n *Namespace) EnsureBridge(Bridge) (link Link, created bool, err error) {
	return Link{}, false, errUnsupported
}

// DeleteBridge is not supported on this platform.
func (n *Namespace) DeleteBridge(string) (gone bool, err error) { return false, errUnsupported }

// Ports is not supported on this platform.
func (i Interface) Ports() ([]Link, error) { return nil, errUnsupported }

// Setting is not supported on this platform.
func (i Interface) Setting(string) (string, error) { return "", errUnsupported }

// SetSetting is not supported on this platform.
func (i Interface) SetSetting(string, string) (bool, error) { return false, errUnsupported }

// SpanningTree is not supported on this platform.
func (i Interface) SpanningTree() (bool, error) { return false, errUnsupported }

// WaitForwarding is not supported on this platform.
func (i Interface) WaitForwarding(context.Context) error { return errUnsupported }

// Orphaned is not supported on this platform.
func (i Interface) Orphaned() (bool, error) { return false, errUnsupported }

// IgnoreAdvertisements is not supported on this platform.
func (i Interface) IgnoreAdvertisements() error { return errUnsupported }

// ForwardFrom is not supported on this platform.
func (n *Namespace) ForwardFrom(...string) error { return errUnsupported }

// SetPort is not supported on this platform.
func (i Interface) SetPort(Interface, PortOptions) error { return errUnsupported }

// Port is not supported on this platform.
func (i Interface) Port() (PortOptions, error) { return PortOptions{}, errUnsupported }

// CreateVeth is not supported on this platform.
func (n *Namespace) CreateVeth(Veth, *Namespace) (end, peerEnd Link, err error) {
	return Link{}, Link{}, errUnsupported
}

// AddAddresses is not supported on this platform.
func (i Interface) AddAddresses(...netip.Prefix) error { return errUnsupported }

// AddAddressesWith is not supported on this platform.
func (i Interface) AddAddressesWith(AddressOptions, ...netip.Prefix) error {
	return errUnsupported
}

// Addresses is not supported on this platform.
func (i Interface) Addresses() ([]netip.Prefix, error) { return nil, errUnsupported }

// LinkLocal is not supported on this platform.
func (i Interface) LinkLocal() (netip.Addr, error) { return netip.Addr{}, errUnsupported }

// SetGateways is not supported on this platform.
func (i Interface) SetGateways([]netip.Prefix, bool) (AddressChange, error) {
	return AddressChange{}, errUnsupported
}

// DeleteAddresses is not supported on this platform.
func (i Interface) DeleteAddresses(...netip.Prefix) error { return errUnsupported }

// RevertAddresses is not supported on this platform.
func (i Interface) RevertAddresses(AddressChange) error { return errUnsupported }

// KeepAdvertisements is not supported on this platform.
func (n *Namespace) KeepAdvertisements() error { return errUnsupported }

// EnableForwarding is not supported on this platform.
func (n *Namespace) EnableForwarding(context.Context, ...netip.Prefix) error {
	return errUnsupported
}

// AddRoutes is not supported on this platform.
func (i Interface) AddRoutes(...Route) error { return errUnsupported }

// AddRoutesBeside is not supported on this platform.
func (i Interface) AddRoutesBeside(...Route) error { return errUnsupported }

// DeleteRoutes is not supported on this platform.
func (i Interface) DeleteRoutes(...Route) error { return errUnsupported }

// Routes is not supported on this platform.
func (i Interface) Routes() ([]Route, error) { return nil, errUnsupported }

// Announce is not supported on this platform.
func (i Interface) Announce(...netip.Addr) error { return errUnsupported }

// Watch is not supported on this platform.
func (n *Namespace) Watch(context.Context, func()) error { return errUnsupported }

// DroppedBy is not supported on this platform.
func (n *Namespace) DroppedBy(Flow) (string, error) { return "", errUnsupported }

// SetPromiscuous is not supported on this platform.
func (i Interface) SetPromiscuous(bool) error { return errUnsupported }

// SetVLANFiltering is not supported on this platform.
func (i Interface) SetVLANFiltering(bool) error { return errUnsupported }

// VLANs is not supported on this platform.
func (i Interface) VLANs() ([]VLAN, error) { return nil, errUnsupported }

// SetVLANs is not supported on this platform.
func (i Interface) SetVLANs(bool, ...VLAN) error { return errUnsupported }

// WaitProbed is not supported on this platform.
func (i Interface) WaitProbed(context.Context, ...netip.Addr) error { return errUnsupported }

// DeleteThen is not supported on this platform.
func (i Interface) DeleteThen(func()) error { return errUnsupported }

// AnnounceChanges is not supported on this platform.
func (i Interface) AnnounceChanges() error { return errUnsupported }

// CheckNetkit is not supported on this platform.
func (n *Namespace) CheckNetkit() error { return errUnsupported }

// CheckVLANFiltering is not supported on this platform.
func (n *Namespace) CheckVLANFiltering() error { return errUnsupported }

// HadCarrier is not supported on this platform.
func (n *Namespace) HadCarrier(string) (bool, error) { return false, errUnsupported }

// LeadsTo is not supported on this platform.
func (n *Namespace) LeadsTo(string, *Namespace) (bool, error) { return false, errUnsupported }

// CheckKind is not supported on this platform.
func CheckKind(string) error { return errUnsupported }

// CreateLink is not supported on this platform.
func (n *Namespace) CreateLink(Device, *Namespace) (Link, error) { return Link{}, errUnsupported }

// Sysctl is not supported on this platform.
func (n *Namespace) Sysctl(string) (string, error) { return "", errUnsupported }

// SetSysctl is not supported on this platform.
func (n *Namespace) SetSysctl(string, string) (changed bool, err error) { return false, errUnsupported }

// Rules is not supported on this platform.
func (n *Namespace) Rules() ([]Rule, error) { return nil, errUnsupported }

// AddRules is not supported on this platform.
func (n *Namespace) AddRules(...Rule) error { return errUnsupported }

// DeleteRules is not supported on this platform.
func (n *Namespace) DeleteRules(...Rule) error { return errUnsupported }

// Delete is not supported on this platform.
func (i Interface) Delete() error { return errUnsupported }

// SetMTU is not supported on this platform.
func (i Interface) SetMTU(int) error { return errUnsupported }

// SetMAC is not supported on this platform.
func (i Interface) SetMAC(net.HardwareAddr) error { return errUnsupported }

// SetName is not supported on this platform.
func (i Interface) SetName(string) error { return errUnsupported }

// MoveTo is not supported on this platform.
func (i Interface) MoveTo(*Namespace, string) (Link, error) { return Link{}, errUnsupported }

// ReplaceRoutes is not supported on this platform.
func (i Interface) ReplaceRoutes(...Route) error { return errUnsupported }

// MoveRoutes is not supported on this platform.
func (i Interface) MoveRoutes(int, int) error { return errUnsupported }
