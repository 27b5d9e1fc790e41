package netif

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// AddAddresses adds the addresses to the interface, each with the length of its subnet.
// Existing addresses stay.
//
// If an address needs it, AddAddresses enables IPv6 for the interface, and for lo if it is
// disabled there. Duplicate address detection, which takes a second or more, is disabled
// for the addresses and for the interface's link-local address: use AddAddresses only if
// the caller ensures that each address is assigned once. IPv6 addresses stay when the
// interface is down. See [Interface.WaitAnswering].
func (i Interface) AddAddresses(addrs ...netip.Prefix) error {
	return i.AddAddressesWith(AddressOptions{}, addrs...)
}

// AddAddressesWith is [Interface.AddAddresses] with options.
func (i Interface) AddAddressesWith(o AddressOptions, addrs ...netip.Prefix) error {
	link, err := i.find()
	if err != nil {
		return err
	}

	if err := i.prepareIPv6(o, addrs); err != nil {
		return err
	}
	return i.in.applyAddresses(link, AddressChange{Added: addrs}, o)
}

// SetGateways adds the gateway addresses to the interface, usually a bridge, and returns
// the changes. If SetGateways fails, the addresses are unchanged.
//
// An IPv4 gateway that has to be added conflicts with every other IPv4 address, and an IPv6 one with an address whose
// subnet overlaps. That is an error of type [*AddressConflict], unless force is set and removes the address. force also
// removes the IPv4 subnets that the interface had before its gateways, but none that it got afterwards.
//
// Addresses of link scope never conflict. Neither do those in the subnet of a gateway that the interface already has,
// or a /32 beside an IPv4 gateway.
func (i Interface) SetGateways(gateways []netip.Prefix, force bool) (AddressChange, error) {
	link, change, err := i.planGateways(gateways, force)
	if err != nil || change.Empty() {
		return AddressChange{}, err
	}

	if hasIPv6(change.Added) {
		current, err := i.Link()
		if err == nil {
			err = i.in.enableIPv6(current.Name)
		}
		if err != nil {
			return AddressChange{}, err
		}
	}

	if err := i.saveForUndo(); err != nil {
		return AddressChange{}, err
	}
	return change, i.in.applyAddresses(link, change, AddressOptions{})
}

// CheckGateways returns the [*AddressConflict] that [Interface.SetGateways] would return without force. It does not
// change anything.
func (i Interface) CheckGateways(gateways []netip.Prefix) error {
	_, _, err := i.planGateways(gateways, false)
	return err
}

func (i Interface) planGateways(gateways []netip.Prefix, force bool) (netlink.Link, AddressChange, error) {
	link, err := i.find()
	if err != nil {
		return nil, AddressChange{}, err
	}
	has, err := i.in.addressesWithLinkLocal(link, gateways)
	if err != nil {
		return nil, AddressChange{}, err
	}

	change, err := planGateways(i.Name(), has, gateways, force)
	return link, change, err
}

// DeleteAddresses removes the addresses, each with the length of its subnet. It succeeds
// when the interface does not have them or does not exist. Other addresses of their subnets
// stay, although the kernel would delete them together with the first IPv4 address of the
// subnet.
func (i Interface) DeleteAddresses(addrs ...netip.Prefix) error {
	return i.RevertAddresses(AddressChange{Added: addrs})
}

// RevertAddresses undoes a change. It succeeds when the interface does not exist. Removed
// addresses are restored without their label, lifetime and peer, and without the routes
// that the kernel removed with them: the routes through gateways in their subnet, and the
// routes with the address as source.
func (i Interface) RevertAddresses(change AddressChange) error {
	link, err := i.find()
	if err == nil {
		err = i.saveForUndo()
	}
	if err == nil {
		err = i.in.revertAddresses(link, change)
	}
	return unlessGone(err)
}

// Addresses returns the addresses of the interface with global scope.
func (i Interface) Addresses() ([]netip.Prefix, error) {
	link, err := i.find()
	if err != nil {
		return nil, err
	}

	addrs, err := i.in.addresses(link)
	if len(addrs) == 0 && err == nil { // the dump is also empty if the interface is gone
		_, err = i.Link()
	}
	return addrs, err
}

// LinkLocal returns the IPv6 link-local address of the interface, the zero Addr if it has
// none. The kernel creates the address when IPv6 starts on the interface, and does not
// restore a deleted address; without it the host does not forward IPv6 packets to a
// neighbor that it has to solicit.
func (i Interface) LinkLocal() (netip.Addr, error) {
	locals, err := i.LinkLocals()
	if err != nil || len(locals) == 0 {
		return netip.Addr{}, err
	}
	return locals[0], nil
}

// LinkLocals returns all IPv6 link-local addresses of the interface, which [Interface.Addresses] omits.
// A gateway may be one of them.
func (i Interface) LinkLocals() ([]netip.Addr, error) {
	link, err := i.find()
	if err != nil {
		return nil, err
	}

	addrs, err := i.in.conn.LinkAddrs(link, unix.AF_INET6)
	var locals []netip.Addr
	for _, addr := range addrs {
		if addr.Prefix.Addr().IsLinkLocalUnicast() {
			locals = append(locals, addr.Prefix.Addr())
		}
	}

	if len(locals) == 0 && err == nil { // the dump is also empty if the interface is gone
		_, err = i.Link()
	}
	return locals, err
}

// applyAddresses makes a change completely or not at all. Addresses are removed first: the kernel
// would make a new address in the subnet of an old one secondary and remove both.
func (n *Namespace) applyAddresses(link netlink.Link, change AddressChange, o AddressOptions) error {
	var done AddressChange
	for _, addr := range change.Removed {
		if err := n.conn.DelAddr(link, kernelAddr(addr)); err != nil {
			return errors.Join(err, n.revertAddresses(link, done))
		}
		done.Removed = append(done.Removed, addr)
	}

	for _, addr := range change.Added {
		added := kernelAddr(addr)
		if o.Probe {
			added.Flags &^= unix.IFA_F_NODAD
		}
		if o.OffLink {
			added.Flags |= unix.IFA_F_NOPREFIXROUTE
		}

		err := n.conn.AddAddr(link, added)
		if errors.Is(err, nl.ErrExists) {
			continue
		}
		if err != nil {
			return errors.Join(err, n.revertAddresses(link, done))
		}
		done.Added = append(done.Added, addr)
	}

	if len(done.Added) > 0 {
		n.onUndo("addresses of "+link.Attrs().Name, func(n *Namespace) error {
			return n.revertAddresses(link, AddressChange{Added: done.Added})
		})
	}
	return nil
}

// revertAddresses deletes the addresses that the change added, and restores those that it removed.
func (n *Namespace) revertAddresses(link netlink.Link, change AddressChange) error {
	before, err := n.addresses(link)
	errs := []error{err}
	for _, addr := range change.Added {
		errs = append(errs, n.conn.DelAddr(link, kernelAddr(addr)))
	}

	// The kernel deletes the secondary IPv4 addresses of a subnet together with the primary one. Put them back.
	after, err := n.addresses(link)
	settled := setOf(slices.Concat(after, change.Added))
	missing := slices.DeleteFunc(before, func(addr netip.Prefix) bool { return err != nil || settled[addr] })
	for _, addr := range append(missing, change.Removed...) {
		errs = append(errs, n.conn.ReplaceAddr(link, kernelAddr(addr)))
	}

	return errors.Join(append(errs, err)...)
}

func (n *Namespace) addresses(link netlink.Link) ([]netip.Prefix, error) {
	return n.addressesWithLinkLocal(link, nil)
}

// addressesWithLinkLocal returns the addresses of global scope, and those of the wanted IPv6 link-local addresses
// that the interface has.
func (n *Namespace) addressesWithLinkLocal(link netlink.Link, wanted []netip.Prefix) ([]netip.Prefix, error) {
	addrs, err := n.conn.LinkAddrs(link, unix.AF_UNSPEC)
	if err != nil {
		return nil, err
	}

	var has []netip.Prefix
	for _, addr := range addrs {
		if addr.Scope == unix.RT_SCOPE_UNIVERSE {
			has = append(has, addr.Prefix)
			continue
		}

		i := slices.IndexFunc(wanted, func(p netip.Prefix) bool { return p.Addr() == addr.Prefix.Addr() })
		if i >= 0 && wanted[i].Addr().Is6() {
			has = append(has, wanted[i])
		}
	}
	return has, nil
}

func kernelAddr(p netip.Prefix) *netlink.Addr {
	addr := &netlink.Addr{IPNet: inet.IPNet(p)}
	if p.Addr().Is6() {
		addr.Flags = unix.IFA_F_NODAD
	}
	return addr
}

// ipv6Key returns the sysctl of one interface. Names may contain dots, so the key has
// slashes.
func ipv6Key(name, setting string) string {
	return "net/ipv6/conf/" + name + "/" + setting
}

// prepareIPv6 prepares a container's interface for the IPv6 addresses among addrs.
func (i Interface) prepareIPv6(o AddressOptions, addrs []netip.Prefix) error {
	if !hasIPv6(addrs) {
		return nil
	}
	current, err := i.Link()
	if err != nil {
		return err
	}

	settings := map[string]string{"accept_dad": "0", "keep_addr_on_down": "1"}
	if o.Probe {
		// Enhanced DAD recognizes the interface's own probe, which a port in hairpin mode sends back.
		settings["accept_dad"], settings["enhanced_dad"] = "1", "1"
	}
	for setting, value := range settings {
		if err := i.in.setOptionalSysctl(ipv6Key(current.Name, setting), value); err != nil {
			return err
		}
	}

	// Packets to the container's own addresses pass through lo.
	for _, link := range []string{"lo", current.Name} {
		if err := i.in.enableIPv6(link); err != nil {
			return err
		}
	}
	return nil
}

// enableIPv6 clears disable_ipv6 if it is set for all or for new interfaces.
func (n *Namespace) enableIPv6(name string) error {
	_, err := n.conn.SetSysctl(ipv6Key(name, "disable_ipv6"), "0")
	if errors.Is(err, nl.ErrNotFound) {
		return fmt.Errorf("add IPv6 address to %q: IPv6 is disabled in the kernel: %w", name, errors.ErrUnsupported)
	}
	return err
}

// setOptionalSysctl sets a sysctl, but tolerates a kernel that lacks it and a read-only /proc/sys.
func (n *Namespace) setOptionalSysctl(key, value string) error {
	_, err := n.conn.SetSysctl(key, value)
	if errors.Is(err, nl.ErrNotFound) || errors.Is(err, unix.EROFS) || errors.Is(err, fs.ErrPermission) {
		return nil
	}
	return err
}

// IgnoreAdvertisements prevents the interface from adding IPv6 addresses and routes from
// router advertisements. Call it before the interface is set up: addresses and routes
// that it has already added stay.
func (i Interface) IgnoreAdvertisements() error {
	link, err := i.Link()
	if err != nil {
		return err
	}

	for _, setting := range []string{"accept_ra", "autoconf"} {
		_, err := i.in.conn.SetSysctl(ipv6Key(link.Name, setting), "0")
		if err != nil && !errors.Is(err, nl.ErrNotFound) {
			return err
		}
	}
	return nil
}

func hasIPv6(addrs []netip.Prefix) bool {
	return slices.ContainsFunc(addrs, func(p netip.Prefix) bool { return p.Addr().Is6() })
}
