package vxlan

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// kernel is the shared part of the stores: the connection, and the parts of the desired
// state that identify the backend's objects.
type kernel struct {
	config  Config
	pods    *hostnet.PodIndex
	tunnels *tunnels.Set
	paths   *paths

	conflicts hostnet.Conflicts // at the last observation of the routes

	watchers      atomic.Int32 // running calls of Watch
	routesTouched atomic.Bool  // another program may have changed routes to pods since their last dump
	lacksAltNames atomic.Bool  // the kernel has refused one as unsupported

	mu     sync.Mutex
	conn   netConn
	closed bool
	links  links // at the last observation or write
}

// links has the indexes of the links that the backend uses; 0: absent.
type links struct {
	tunnel, parent int   // the VXLAN device, and the link with the node's address
	mtu            int   // the tunnel's MTU
	others         []int // the backend's other devices
	offLink        bool  // the parent is the loopback or a dummy
}

func newKernel(c Config, p *hostnet.PodIndex, t *tunnels.Set) *kernel {
	return &kernel{config: c, pods: p, tunnels: t, paths: newPaths()}
}

// cacheLinks records the link indexes for later writes and for filtering events.
func (k *kernel) cacheLinks(l links) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.links = l
}

func (k *kernel) cachedLinks() links {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.links
}

// withDevice returns l with one more of the backend's devices. main is true for the one named [Config].Device.
func (l links) withDevice(main bool, index, mtu int) links {
	if main {
		l.tunnel, l.mtu = index, mtu
	} else if !slices.Contains(l.others, index) {
		l.others = append(slices.Clip(l.others), index)
	}
	return l
}

// connect returns the connection, opened when it is first needed.
func (k *kernel) connect() (netConn, error) {
	k.mu.Lock()
	defer k.mu.Unlock()

	if k.closed {
		return nil, fmt.Errorf("vxlan backend: %w", fs.ErrClosed)
	}
	if k.conn != nil {
		return k.conn, nil
	}

	conn, err := hostnet.Dial(k.config.NetNS)
	if err != nil {
		return nil, err
	}
	k.conn = sockets{conn}
	return k.conn, nil
}

func (k *kernel) sysctlConn() (hostnet.SysctlConn, error) { return k.connect() }

func (k *kernel) close() error {
	k.mu.Lock()
	defer k.mu.Unlock()

	k.closed = true
	if k.conn != nil {
		k.conn.Close()
		k.conn = nil
	}
	return nil
}

// device returns the index and the MTU of the backend's device, 0 when it is absent.
func (k *kernel) device(conn netConn) (index, mtu int, err error) {
	l, err := conn.Link(k.config.Device)
	if errors.Is(err, nl.ErrNotFound) {
		return 0, 0, nil
	}
	if err != nil {
		return 0, 0, err
	}
	if _, ours := k.ours(l); !ours {
		return 0, 0, nil
	}
	return l.Attrs().Index, l.Attrs().MTU, nil
}

// requireDevice returns the connection and the links; if the backend's device is absent, the
// error matches [nl.ErrNotFound].
func (k *kernel) requireDevice() (netConn, links, error) {
	conn, err := k.connect()
	on := k.cachedLinks()
	if err == nil && on.tunnel == 0 {
		err = hostnet.NoDevice(k.config.Device)
	}
	return conn, on, err
}

func (k *kernel) entries() hostnet.Entries {
	return hostnet.Entries{Device: k.config.Device, Find: func(write bool) (hostnet.EntryConn, int, error) {
		conn, err := k.connect()
		if err != nil || write {
			return conn, k.cachedLinks().tunnel, err
		}

		index, _, err := k.device(conn)
		return conn, index, err
	}}
}

// macOf returns the zero MAC for other kinds of addresses.
func macOf(addr []byte) overlay.MAC {
	if len(addr) != 6 {
		return overlay.MAC{}
	}
	return overlay.MAC(addr)
}

// netConn lists all the requests that the backend sends to the kernel; see [hostnet.Conn]. Tests replace it with a
// fake kernel that injects faults.
type netConn interface {
	hostnet.Reader
	hostnet.SysctlConn
	hostnet.EntryConn
	hostnet.RouteConn
	PortInUse(network string, port int) bool

	Link(name string) (netlink.Link, error)
	LinkByIndex(index int) (netlink.Link, error)
	Links() ([]netlink.Link, error)
	AddLink(netlink.Link) error
	DelLink(netlink.Link) error
	ChangeVXLAN(netlink.Link, nl.VXLANChange) error
	ChecksumOffload(link string) (bool, error)
	DisableChecksumOffload(link string) error
	SetAlias(netlink.Link, string) error
	AddAltName(netlink.Link, string) error
	DelAltName(netlink.Link, string) error
	SetARP(netlink.Link, bool) error
	SetDown(netlink.Link) error
	SetMAC(netlink.Link, net.HardwareAddr) error
	SetMTU(netlink.Link, int) error
	SetName(netlink.Link, string) error
	SetNoLinkLocal(netlink.Link) error
	SetUp(netlink.Link) error

	EachLearnedMTU(take func(to netip.Addr, mtu int)) error
	DelRoute(*netlink.Route) error

	// events returns all changes except those by WriteRoutes and WriteNeighbors.
	events(context.Context) (subscription, error)
	Close()
}

type addressWrite = reconcile.Write[netip.Prefix, hostnet.Address]

// A subscription delivers netlink events.
type subscription interface {
	Receive(context.Context) ([]nl.Event, error)
	Close() error
}

// sockets is the netConn of a network namespace.
type sockets struct{ *hostnet.Conn }

func (s sockets) events(ctx context.Context) (subscription, error) {
	return s.Events(ctx, nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.RuleEvent, nl.NeighEvent, nl.NetconfEvent)
}
