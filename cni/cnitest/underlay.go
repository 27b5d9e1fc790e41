package cnitest

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

const underlayBridge = "underlay"

// Underlay is a network that joins namespaces: a bridge in a namespace of its own and a veth pair to each
// member. Use an Underlay from one goroutine.
type Underlay struct {
	ns    *Namespace
	mtu   int
	ports int
}

// NewUnderlay creates the bridge in ns. mtu is the MTU in bytes of every interface joined to it; the
// bridge adapts. The underlay is deleted together with ns.
func NewUnderlay(ns *Namespace, mtu int) (*Underlay, error) {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = underlayBridge
	err := ns.withConn(func(c *nl.Conn) error {
		if err := c.AddLink(&netlink.Bridge{LinkAttrs: attrs}); err != nil {
			return err
		}
		return startQuiet(c, underlayBridge)
	})
	if err != nil {
		return nil, fmt.Errorf("create underlay in %s: %w", ns.name, err)
	}
	return &Underlay{ns: ns, mtu: mtu}, nil
}

// Join creates an interface of the member with an address on the underlay and waits until packets can
// pass. The interface is deleted together with the member's namespace.
func (u *Underlay) Join(ctx context.Context, member *Namespace, ifName string, addr netip.Prefix) error {
	u.ports++
	port := fmt.Sprintf("port%d", u.ports)
	for _, step := range []func() error{
		func() error { return u.ns.withConn(func(c *nl.Conn) error { return u.plug(c, port, member, ifName) }) },
		func() error {
			return member.withConn(func(c *nl.Conn) error { return setUpWithAddress(c, ifName, addr) })
		},
		func() error { return u.ns.waitOperUp(ctx, port) },
		func() error { return member.waitOperUp(ctx, ifName) },
	} {
		if err := step(); err != nil {
			return fmt.Errorf("join %s to the underlay: %w", member.name, err)
		}
	}
	return nil
}

// waitOperUp waits until a link is operationally up, which can take a second after both ends of its veth pair are set
// up. Until then, a bridge does not forward through the port.
func (n *Namespace) waitOperUp(ctx context.Context, ifName string) error {
	events, err := nl.Subscribe(n.ns, nl.LinkEvent)
	if err != nil {
		return err
	}
	defer func() { _ = events.Close() }()

	return n.withConn(func(c *nl.Conn) error {
		for {
			link, err := c.Link(ifName)
			if err != nil || link.Attrs().OperState == netlink.OperUp {
				return err
			}
			if _, err := events.Receive(ctx); err != nil {
				return err
			}
		}
	})
}

// plug connects a member to the bridge with a veth pair.
func (u *Underlay) plug(c *nl.Conn, port string, member *Namespace, ifName string) error {
	bridge, err := c.Link(underlayBridge)
	if err != nil {
		return err
	}

	attrs := netlink.NewLinkAttrs()
	attrs.Name = port
	attrs.MTU = u.mtu
	attrs.MasterIndex = bridge.Attrs().Index
	if err := c.AddLink(&netlink.Veth{
		LinkAttrs: attrs, PeerName: ifName, PeerNamespace: netlink.NsFd(member.ns.Fd()),
	}); err != nil {
		return err
	}
	return startQuiet(c, port)
}

// setUpWithAddress brings the member's interface up with its address.
func setUpWithAddress(c *nl.Conn, ifName string, addr netip.Prefix) error {
	if err := startQuiet(c, ifName); err != nil {
		return err
	}
	return c.ReplaceAddr(veth(ifName, ""), &netlink.Addr{IPNet: inet.IPNet(addr)})
}

// startQuiet brings a link up without an IPv6 link-local address, which would appear later.
func startQuiet(c *nl.Conn, name string) error {
	link := veth(name, "")
	if err := c.SetNoLinkLocal(link); err != nil {
		return err
	}
	return c.SetUp(link)
}

// veth describes a veth pair. With an empty peer, it refers to any existing link by name.
func veth(name, peer string) *netlink.Veth {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	return &netlink.Veth{LinkAttrs: attrs, PeerName: peer}
}
