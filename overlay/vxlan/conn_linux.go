package vxlan

import (
	"context"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// netConn has all requests of the backend to the kernel; see [nl.Conn] and [nl.Bulk]. Tests replace it by a
// kernel with faults.
type netConn interface {
	Link(name string) (netlink.Link, error)
	LinkByIndex(index int) (netlink.Link, error)
	Links() ([]netlink.Link, error)
	AddLink(netlink.Link) error
	DelLink(netlink.Link) error
	ChangeVXLAN(netlink.Link, nl.VXLANChange) error
	SetAlias(netlink.Link, string) error
	SetARP(netlink.Link, bool) error
	SetDown(netlink.Link) error
	SetMAC(netlink.Link, net.HardwareAddr) error
	SetMTU(netlink.Link, int) error
	SetName(netlink.Link, string) error
	SetNoLinkLocal(netlink.Link) error
	SetUp(netlink.Link) error

	Addrs(link netlink.Link, family int) ([]netlink.Addr, error)
	ReplaceAddr(netlink.Link, *netlink.Addr) error
	DelAddr(netlink.Link, *netlink.Addr) error

	Sysctl(key string) (string, error)
	SetSysctl(key, value string) (bool, error)
	KeepAdvertisements() error

	Rules(family int) ([]netlink.Rule, error)
	DelRoute(*netlink.Route) error
	EachRoute(family, table int, take func(*nl.Route)) error
	RouteFor(dst, src netip.Addr) (nl.Route, error)
	WriteRoutes(nl.Op, []nl.Route) []error
	EachNeighbor(family, link int, take func(*nl.Neighbor)) error
	WriteNeighbors(nl.Op, []nl.Neighbor) []error

	// events returns all changes except those by WriteRoutes and WriteNeighbors.
	events() (subscription, error)
	Close()
}

type subscription interface {
	Receive(context.Context) ([]nl.Event, error)
	Close() error
}

// sockets is the netConn of a network namespace.
type sockets struct {
	*nl.Conn
	*nl.Bulk
}

// dial opens the namespace at a path, by default the namespace of the calling thread.
func dial(path string) (netConn, error) {
	open := netns.Current
	if path != "" {
		open = func() (*netns.NS, error) { return netns.Open(path) }
	}
	ns, err := open()
	if err != nil {
		return nil, err
	}
	defer func() { _ = ns.Close() }()
	var s sockets
	if s.Conn, err = nl.OpenIn(ns); err != nil {
		return nil, err
	}
	if s.Bulk, err = nl.OpenBulk(ns); err != nil {
		s.Conn.Close()
		return nil, err
	}
	return s, nil
}

func (s sockets) events() (subscription, error) {
	return s.Subscribe(s.NS(), nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.RuleEvent, nl.NeighEvent, nl.NetconfEvent)
}

func (s sockets) Close() {
	s.Conn.Close()
	s.Bulk.Close()
}
