package netif

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// bridgeAttempts is the number of attempts of EnsureBridge when a bridge is created or deleted
// between two of its steps.
const bridgeAttempts = 5

// EnsureBridge creates the bridge if it does not exist, sets it up, and reports whether this
// call created it. An existing bridge is used whoever created it, even if another process creates
// it at the same moment. An interface of another kind is not changed, and is an error that matches
// [ErrWrongKind].
//
// The MAC address is fixed: a bridge without a fixed address takes the lowest of its ports, so that the address changes
// with the containers and neighbors lose the bridge. Promiscuous mode is not changed. A new bridge ignores router
// advertisements, and its link-local address is not checked for duplicates: during the check the kernel does not
// forward packets whose next hop it has to solicit. Where /proc/sys is read-only the bridge has the node's defaults.
// When EnsureBridge fails, it deletes a bridge that it created. It refuses the names that [CheckName] refuses:
// the kernel would expand a template and create a bridge with another name.
func (n *Namespace) EnsureBridge(b Bridge) (link Link, created bool, err error) {
	if err := n.checkOpen(); err != nil {
		return Link{}, false, err
	}
	if err := CheckName(b.Name); err != nil {
		return Link{}, false, fmt.Errorf("create bridge: name %q %w", b.Name, err)
	}

	for range bridgeAttempts {
		found, err := n.find(b.Name)
		created = errors.Is(err, ErrNotFound)
		switch {
		case err == nil:
			link, err = n.adoptBridge(found, b)
		case created:
			link, err = n.createBridge(b)
		}
		if err == nil {
			return link, created, nil
		}

		// Retry only if another process created or deleted the bridge between our steps.
		if !errors.Is(err, ErrNotFound) && !errors.Is(err, nl.ErrNotFound) && !errors.Is(err, nl.ErrExists) {
			return Link{}, false, err
		}
	}

	return Link{}, false, fmt.Errorf("create bridge %q: another process keeps creating and deleting it", b.Name)
}

func (n *Namespace) createBridge(b Bridge) (Link, error) {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = b.Name
	attrs.MTU = b.MTU
	attrs.HardwareAddr = nl.RandomMAC()
	if err := n.conn.AddLink(&netlink.Bridge{LinkAttrs: attrs}); err != nil {
		return Link{}, err
	}

	link, err := n.finishBridge(b)
	if err != nil {
		return Link{}, errors.Join(err, n.Named(b.Name).Delete())
	}
	return link, nil
}

// finishBridge configures a bridge that was just created, and sets it up.
func (n *Namespace) finishBridge(b Bridge) (Link, error) {
	link, err := n.find(b.Name)
	if err != nil {
		return Link{}, err
	}

	if b.Alias != "" {
		if err := n.conn.SetAlias(link, b.Alias); err != nil {
			return Link{}, err
		}
	}
	for _, setting := range []string{"accept_ra", "accept_dad"} {
		if err := n.setOptionalSysctl(ipv6Key(b.Name, setting), "0"); err != nil {
			return Link{}, err
		}
	}

	if err := n.conn.SetUp(link); err != nil {
		return Link{}, err
	}
	return n.Link(b.Name)
}

// adoptBridge prepares an existing bridge for use: it pins the MAC address and sets the bridge up.
func (n *Namespace) adoptBridge(link netlink.Link, b Bridge) (Link, error) {
	if link.Type() != "bridge" {
		return Link{}, fmt.Errorf("%q is a %s: %w", b.Name, link.Type(), ErrWrongKind)
	}

	has := linkOf(link)
	if has.Up && b.Alias != "" && has.Alias == b.Alias {
		return has, nil
	}

	if err := n.pinMAC(link, b); err != nil {
		return Link{}, err
	}
	if !has.Up {
		if err := n.conn.SetUp(link); err != nil {
			return Link{}, err
		}
	}

	return n.Link(b.Name)
}

// pinMAC makes the bridge keep its MAC address, by setting the address to itself. That makes the
// kernel flush all neighbor entries, so pinMAC skips bridges whose address is already pinned: one
// with our alias, which we created that way, and one whose address belongs to none of its ports.
func (n *Namespace) pinMAC(link netlink.Link, b Bridge) error {
	if b.Alias != "" && link.Attrs().Alias == b.Alias {
		return nil
	}

	ports, err := n.Named(b.Name).Ports()
	if err != nil {
		return err
	}
	mac := link.Attrs().HardwareAddr
	if len(ports) > 0 && !slices.ContainsFunc(ports, func(port Link) bool { return bytes.Equal(port.MAC, mac) }) {
		return nil
	}

	if isZero(mac) { // a bridge that lost its last port
		return n.conn.SetMAC(link, nl.RandomMAC())
	}
	if len(ports) == 0 {
		// Some kernels add the untagged local entry only when the address changes. Without it the bridge is unreachable.
		local := &netlink.Neigh{LinkIndex: link.Attrs().Index, HardwareAddr: mac}
		if err := n.conn.SetFDB(local); err != nil {
			return err
		}
	}
	return n.conn.SetMAC(link, mac)
}

// DeleteBridge deletes the bridge if it has no ports, and reports whether the bridge is gone. It
// succeeds when the bridge does not exist; an interface of another kind is an error that matches
// [ErrWrongKind].
func (n *Namespace) DeleteBridge(name string) (gone bool, err error) {
	ports, err := n.Named(name).Ports()
	if errors.Is(err, ErrNotFound) {
		return true, nil
	}
	if err != nil || len(ports) > 0 {
		return false, err
	}

	if link, err := n.Link(name); err == nil {
		n.forgetPorts(link)
	}
	return true, n.Named(name).Delete()
}

// Ports returns the ports of the bridge.
func (i Interface) Ports() (ports []Link, _ error) {
	bridge, err := i.findBridge()
	if err != nil {
		return nil, err
	}

	all, err := i.in.Links()
	for _, l := range all {
		if l.Master == bridge.Attrs().Index {
			ports = append(ports, l)
		}
	}
	return ports, err
}

// findBridge is find for an interface that must be a bridge.
func (i Interface) findBridge() (netlink.Link, error) {
	link, err := i.find()
	if err == nil && link.Type() != "bridge" {
		return nil, fmt.Errorf("%q is a %s: %w", i.Name(), link.Type(), ErrWrongKind)
	}
	return link, err
}

// SetPort makes the interface a port of the bridge, with these settings. It succeeds if the
// interface already is a port. An interface that does not support the settings does not become a
// port.
func (i Interface) SetPort(bridge Interface, o PortOptions) error {
	port, err := i.find()
	if err != nil {
		return err
	}
	master, err := bridge.find()
	if err != nil {
		return err
	}

	if err := i.in.conn.SetMaster(port, master); err != nil {
		return explainFullBridge(err)
	}

	err = i.in.conn.SetBridgePort(port, nl.BridgePort{Hairpin: o.Hairpin, Isolated: o.Isolated})
	if err == nil && o.Isolated {
		// Older kernels ignore the flag without an error, so read it back.
		var has PortOptions
		if has, err = i.Port(); err == nil && !has.Isolated {
			err = fmt.Errorf("isolate the port %q: the kernel is older than 4.18: %w", i.Name(), errors.ErrUnsupported)
		}
	}
	if err != nil {
		return errors.Join(err, i.in.conn.SetNoMaster(port))
	}
	return nil
}

// explainFullBridge adds the limit to the kernel's "exchange full".
func explainFullBridge(err error) error {
	if !errors.Is(err, unix.EXFULL) {
		return err
	}
	return fmt.Errorf("%w; a Linux bridge has at most 1023 ports, so use the plugin ptp for more containers", err)
}

// Port returns the settings of the interface as a port. The error matches [ErrNotFound] when the
// interface does not exist or is not a port of a bridge.
func (i Interface) Port() (PortOptions, error) {
	link, err := i.find()
	if err != nil {
		return PortOptions{}, err
	}

	info, err := i.in.conn.BridgePort(link)
	if errors.Is(err, nl.ErrNotFound) {
		return PortOptions{}, fmt.Errorf("%q as port of a bridge: %w", i.Name(), ErrNotFound)
	}
	return PortOptions{Hairpin: info.Hairpin, Isolated: info.Isolated}, err
}

// SetPromiscuous enables or disables the reception of frames for all addresses.
func (i Interface) SetPromiscuous(on bool) error { return i.setFlag((*nl.Conn).SetPromiscuous, on) }

// SetVLANFiltering enables or disables the VLAN filter of the bridge. The error matches
// [errors.ErrUnsupported] on a kernel without CONFIG_BRIDGE_VLAN_FILTERING.
func (i Interface) SetVLANFiltering(on bool) error { return i.setFlag((*nl.Conn).SetVLANFiltering, on) }

// CheckVLANFiltering returns an error that matches [errors.ErrUnsupported] if the kernel's bridges
// cannot filter VLANs. It does not change anything.
func (n *Namespace) CheckVLANFiltering() error {
	err := n.conn.ProbeVLANFiltering()
	if errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("VLAN filtering needs CONFIG_BRIDGE_VLAN_FILTERING: %w", err)
	}
	return err
}

func (i Interface) setFlag(set func(*nl.Conn, netlink.Link, bool) error, on bool) error {
	link, err := i.find()
	if err != nil {
		return err
	}
	return set(i.in.conn, link, on)
}

// VLANs returns the VLANs of the port, each as a separate entry.
func (i Interface) VLANs() ([]VLAN, error) {
	link, err := i.find()
	if err != nil {
		return nil, err
	}

	has, err := i.in.conn.PortVLANs(link)
	vlans := make([]VLAN, len(has))
	for k, v := range has {
		vlans[k] = VLAN{ID: v.ID, Access: v.Default}
	}
	return vlans, err
}

// SetVLANs adds the VLANs to the port. It removes all other VLANs, such as VLAN 1 of every new
// port, unless keep is set.
func (i Interface) SetVLANs(keep bool, vlans ...VLAN) error {
	link, err := i.find()
	if err != nil {
		return err
	}

	if !keep {
		has, err := i.in.conn.PortVLANs(link)
		if err != nil {
			return err
		}
		for _, v := range has {
			if err := i.in.conn.DelPortVLAN(link, v.ID); err != nil {
				return err
			}
		}
	}

	for _, v := range vlans {
		wanted := nl.PortVLAN{ID: v.ID, Untagged: v.Access, Default: v.Access}
		if err := i.in.conn.AddPortVLANs(link, wanted, max(v.ID, v.Last)); err != nil {
			return err
		}
	}
	return nil
}

// forwardingTimeout is slightly more than twice the longest forward delay of a bridge.
const forwardingTimeout = 65 * time.Second

// WaitForwarding waits until the interface, a port of a bridge that is up at both ends,
// passes frames: at once, or after twice the forward delay when a spanning tree protocol runs on
// the bridge. It fails when ctx ends, and after 65 seconds.
func (i Interface) WaitForwarding(ctx context.Context) error {
	forwards := func() (bool, error) {
		link, err := i.find()
		if err != nil {
			return false, err
		}
		info, err := i.in.conn.BridgePort(link)
		return info.State == nl.PortForwarding, err
	}

	if err := i.in.await(ctx, forwardingTimeout, nl.LinkEvent, forwards); err != nil {
		return fmt.Errorf("wait for the bridge to forward from its port %q, "+
			"which a spanning tree protocol can delay or prevent: %w", i.Name(), err)
	}
	return nil
}
