package hostnet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// Reader is the part of [Conn] that reads host state. Backend tests replace it with a fake kernel that injects faults.
type Reader interface {
	SharedLinks() ([]netlink.Link, error)
	SharedAddrs(family int) ([]netlink.Addr, error)
	BriefLinkByIndex(index int) (netlink.Link, error)
	Sysctl(key string) (string, error)
	Rules(family int) ([]netlink.Rule, error)
	EachRoute(family, table int, take func(*nl.Route)) error
}

// A Conn is a backend's connection to a network namespace.
type Conn struct {
	*nl.Conn
	*nl.Bulk

	view atomic.Pointer[nl.View] // saved from the last subscription, because most readers have no context
}

// Dial opens the namespace at a path, by default the namespace of the calling thread.
func Dial(path string) (*Conn, error) {
	open := netns.Current
	if path != "" {
		open = func() (*netns.NS, error) { return netns.Open(path) }
	}
	ns, err := open()
	if err != nil {
		return nil, err
	}
	defer func() { _ = ns.Close() }()

	conn, err := nl.OpenIn(ns)
	if err != nil {
		return nil, err
	}

	bulk, err := nl.OpenBulk(ns)
	if err != nil {
		conn.Close()
		return nil, err
	}
	return &Conn{Conn: conn, Bulk: bulk}, nil
}

// Close closes the sockets.
func (c *Conn) Close() {
	c.Conn.Close()
	c.Bulk.Close()
}

// A Dialer opens a connection when it is first needed. It is safe for concurrent use.
type Dialer struct {
	mu     sync.Mutex
	conn   *Conn
	closed bool
}

// Connect returns the connection; see [Dial]. After Close, the error matches [fs.ErrClosed].
func (d *Dialer) Connect(path string) (_ *Conn, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return nil, fmt.Errorf("connection of the backend: %w", fs.ErrClosed)
	}

	if d.conn == nil {
		d.conn, err = Dial(path)
	}
	return d.conn, err
}

// Close closes the connection for good.
func (d *Dialer) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.conn != nil {
		d.conn.Close()
	}
	d.conn, d.closed = nil, true
}

// Events subscribes to all changes of these kinds, except the writes of c.Bulk. From now on c uses the view of ctx.
func (c *Conn) Events(ctx context.Context, kinds ...nl.EventKind) (*nl.Subscription, error) {
	view := nl.ViewOf(ctx)
	c.view.Store(view)
	return view.SubscribeFor(c.Bulk, c.NS(), kinds...)
}

// SharedLinks returns all links, from the agent's snapshot if there is one. They must not be changed.
func (c *Conn) SharedLinks() ([]netlink.Link, error) { return c.view.Load().Links(c.Conn) }

// SharedAddrs is like SharedLinks for the addresses of a family.
func (c *Conn) SharedAddrs(family int) ([]netlink.Addr, error) {
	return c.view.Load().Addrs(c.Conn, nil, family)
}

// PortInUse reports whether a socket is bound to a UDP port. The network is "udp", "udp4" or "udp6".
func (c *Conn) PortInUse(network string, port int) bool {
	err := c.NS().Call(func() error {
		socket, err := net.ListenUDP(network, &net.UDPAddr{Port: port})
		if err != nil {
			return err
		}
		return socket.Close()
	})
	return errors.Is(err, unix.EADDRINUSE)
}

// Addresses returns the addresses of a tunnel device, except IPv6 link-local ones.
func (c *Conn) Addresses(link netlink.Link) (map[netip.Prefix]Address, error) {
	addrs, err := c.LinkAddrs(link, netlink.FAMILY_ALL)
	seen := map[netip.Prefix]Address{}
	for _, a := range addrs {
		if addr := a.Prefix.Addr(); addr.Is4() || !addr.IsLinkLocalUnicast() {
			seen[a.Prefix] = Address{Unusable: a.Flags&(unix.IFA_F_TENTATIVE|unix.IFA_F_DADFAILED) != 0}
		}
	}
	return seen, err
}

// WriteAddress adds, changes or removes an address of a tunnel device.
func (c *Conn) WriteAddress(link netlink.Link, w reconcile.Write[netip.Prefix, Address]) (err error) {
	addr := &netlink.Addr{IPNet: inet.IPNet(w.Key)}
	if w.Observed != nil { // also for a change: the kernel cannot clear the flags of an address
		addr.IPNet = inet.IPNet(cmp.Or(w.Observed.Masked, w.Key))
		err = c.DelAddr(link, addr)
	}
	if err != nil || w.Op == reconcile.Remove {
		return err
	}

	if w.Key.Addr().Is4() {
		if err := c.ReplaceAddr(link, addr); err != nil {
			return err
		}

		// Even if another tunnel's local route comes first: once that device is removed, a broadcast route ahead of ours
		// would make the kernel delete all routes with this source.
		return c.moveBroadcastLast(w.Key.Addr())
	}

	// Duplicate address detection would make the address unusable for a second, although nobody could answer.
	addr.Flags = unix.IFA_F_NODAD
	if err := c.removeAnycast(w.Key.Addr()); err != nil {
		return err
	}
	return c.ReplaceAddr(link, addr)
}

// DemoteBroadcast moves the broadcast routes for an IPv4 tunnel address behind the local route of that address.
//
// Linux before 5.14 has such a route for the lowest address of each subnet, such as that of the pods' bridge. If the
// route is older than the tunnel address, it takes precedence, and the kernel refuses the address as a source.
func (c *Conn) DemoteBroadcast(addr netip.Addr) error {
	taken, err := c.RouteTo(addr)
	if err == nil && len(taken) > 0 && taken[0].Type == unix.RTN_LOCAL {
		return nil
	}
	return c.moveBroadcastLast(addr)
}

func (c *Conn) moveBroadcastLast(addr netip.Addr) error {
	routes, err := c.localRoutes(addr, unix.RTN_BROADCAST, netlink.FAMILY_V4)
	if err != nil {
		return err
	}

	// Deleting a route and appending it again puts it last.
	for _, route := range routes {
		if err := c.DelRoute(&route); err != nil {
			return err
		}
		if err := c.AppendRoute(&route); err != nil {
			return err
		}
	}
	return nil
}

// removeAnycast removes the anycast route for an IPv6 tunnel address. A kernel that forwards has one for the lowest
// address of each subnet. If it is older than the tunnel address, the node sends itself no "packet too big".
func (c *Conn) removeAnycast(addr netip.Addr) error {
	routes, err := c.localRoutes(addr, unix.RTN_ANYCAST, netlink.FAMILY_V6)
	if err != nil {
		return err
	}

	for _, route := range routes {
		if !c.isOwnBridge(route.LinkIndex) { // nothing could restore the route of a foreign link
			continue
		}
		if err := c.DelRoute(&route); err != nil {
			return err
		}
	}
	return nil
}

// localRoutes returns the local table's routes of one type for an address, in a form that can be written again.
func (c *Conn) localRoutes(addr netip.Addr, routeType, family int) ([]netlink.Route, error) {
	filter := &netlink.Route{Table: unix.RT_TABLE_LOCAL, Type: routeType}
	routes, err := c.RoutesWhere(filter, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_TYPE, family,
		func(r netlink.Route) bool { return inet.Prefix(r.Dst).Addr() == addr })

	for i := range routes {
		routes[i].Flags = 0 // the kernel sets RTNH_F_LINKDOWN here if the link is down
	}
	return routes, err
}

// isOwnBridge reports whether a link has the alias that package cni/bridge gives its bridges.
func (c *Conn) isOwnBridge(index int) bool {
	link, err := c.BriefLinkByIndex(index)
	return err == nil && link.Attrs().Alias == "cnikit:bridge"
}

// EachMainRoute passes the routes of the main table to take, in both families.
func EachMainRoute(conn Reader, take func(*nl.Route)) error {
	err4 := conn.EachRoute(unix.AF_INET, unix.RT_TABLE_MAIN, take)
	err6 := conn.EachRoute(unix.AF_INET6, unix.RT_TABLE_MAIN, take)
	return errors.Join(err4, err6)
}

// Partial marks the error of an interrupted dump for the engine.
func Partial(err error) error {
	if errors.Is(err, nl.ErrPartial) {
		return fmt.Errorf("%w: %w", reconcile.ErrPartial, err)
	}
	return err
}

func familyOf(addr netip.Addr) int {
	if addr.Is4() {
		return netlink.FAMILY_V4
	}
	return netlink.FAMILY_V6
}
