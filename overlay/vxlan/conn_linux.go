package vxlan

import (
	"context"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// netConn has all requests of the backend to the kernel; see [hostnet.Conn]. Tests replace it by a kernel
// with faults.
type netConn interface {
	hostnet.Reader
	hostnet.SysctlConn
	PortInUse(network string, port int) bool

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

	Addresses(netlink.Link) (map[netip.Prefix]hostnet.Address, error)
	WriteAddress(netlink.Link, addressWrite) error
	EndBroadcast(netip.Addr) error

	DelRoute(*netlink.Route) error
	RouteFor(dst, src netip.Addr) (nl.Route, error)
	WriteRoutes(nl.Op, []nl.Route) []error
	EachNeighbor(family, link int, take func(*nl.Neighbor)) error
	WriteNeighbors(nl.Op, []nl.Neighbor) []error

	// events returns all changes except those by WriteRoutes and WriteNeighbors.
	events(context.Context) (subscription, error)
	Close()
}

type addressWrite = reconcile.Write[netip.Prefix, hostnet.Address]

type subscription interface {
	Receive(context.Context) ([]nl.Event, error)
	Close() error
}

// sockets is the netConn of a network namespace.
type sockets struct{ *hostnet.Conn }

func (s sockets) events(ctx context.Context) (subscription, error) {
	return s.Events(ctx, nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.RuleEvent, nl.NeighEvent, nl.NetconfEvent)
}
