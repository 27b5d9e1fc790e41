package overlaytest

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// objects has the configured objects of a namespace, without the objects that the kernel derives from them.
type objects struct {
	links     []netlink.Link
	addresses []netlink.Addr
	routes    []netlink.Route
	neighbors []netlink.Neigh
	fdb       []netlink.Neigh
}

func (s *namespace) objects() (o objects) {
	s.eventually("read the node", func() error { // a dump fails while its objects change
		var errs [5]error
		o.links, errs[0] = s.conn.Links()
		o.addresses, errs[1] = s.conn.Addrs(nil, netlink.FAMILY_ALL)
		o.routes, errs[2] = s.conn.Routes(&netlink.Route{}, netlink.RT_FILTER_TABLE, netlink.FAMILY_ALL)
		o.neighbors, errs[3] = s.conn.Neighbors(0, netlink.FAMILY_ALL)
		o.fdb, errs[4] = s.conn.FDB(0)
		return errors.Join(errs[:]...)
	})

	learned := func(n netlink.Neigh) bool { return n.State&netlink.NUD_PERMANENT == 0 || n.IP == nil }
	o.addresses = slices.DeleteFunc(o.addresses, func(a netlink.Addr) bool { return a.IP.IsLinkLocalUnicast() })
	o.routes = slices.DeleteFunc(o.routes, func(r netlink.Route) bool { return r.Protocol == unix.RTPROT_KERNEL })
	o.neighbors = slices.DeleteFunc(o.neighbors, learned)
	o.fdb = slices.DeleteFunc(o.fdb, learned)
	return o
}

// since returns the objects that an earlier reading lacks.
func (o objects) since(old objects) objects {
	return objects{
		links:     added(old.links, o.links, func(l netlink.Link) string { return l.Attrs().Name }),
		addresses: added(old.addresses, o.addresses, func(a netlink.Addr) string { return a.IPNet.String() }),
		routes:    added(old.routes, o.routes, func(r netlink.Route) string { return fmt.Sprint(r.Table, r.Dst) }),
		neighbors: o.neighbors, // the kit does not add any
		fdb:       o.fdb,
	}
}

func added[T any](old, current []T, key func(T) string) []T {
	return slices.DeleteFunc(current, func(n T) bool {
		return slices.ContainsFunc(old, func(o T) bool { return key(o) == key(n) })
	})
}

// A damage is a change that another program makes to the objects that a backend has added.
type damage struct {
	name string
	do   func(n *node, own objects) error
}

func checkDeletedState(w *network) {
	w.mustRepair([]damage{
		{"its routes were deleted", func(n *node, own objects) error { return each(own.routes, n.conn.DelRoute) }},
		{"its neighbors were deleted", func(n *node, own objects) error {
			return each(own.neighbors, n.conn.DelNeighbor)
		}},
		{"its forwarding entries were deleted", func(n *node, own objects) error {
			return each(own.fdb, n.conn.DelFDB)
		}},
		{"its addresses were deleted", func(n *node, own objects) error {
			return each(own.addresses, func(a *netlink.Addr) error {
				return n.conn.DelAddr(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: a.LinkIndex}}, a)
			})
		}},
		{"its links were deleted", func(n *node, own objects) error {
			return each(own.links, func(l *netlink.Link) error { return n.conn.DelLink(*l) })
		}},
		{"nftables was flushed", func(n *node, _ objects) error {
			if err := nft.Flush(n.conn.NS()); !errors.Is(err, errors.ErrUnsupported) {
				return err
			}
			return nil
		}},
	})
}

func checkChangedState(w *network) {
	w.mustRepair([]damage{
		{"its routes got other gateways", func(n *node, own objects) error {
			routes := slices.DeleteFunc(own.routes, func(r netlink.Route) bool { return r.Gw == nil })
			return each(routes, func(r *netlink.Route) error {
				r.Gw = spareAddress(r.Gw)
				r.Flags &= unix.RTNH_F_ONLINK
				return n.conn.ReplaceRoute(r)
			})
		}},
		{"its neighbors got other MAC addresses", func(n *node, own objects) error {
			return each(own.neighbors, func(e *netlink.Neigh) error {
				e.HardwareAddr = net.HardwareAddr{2, 0, 0, 0, 0, spare}
				return n.conn.SetNeighbor(e)
			})
		}},
		{"its forwarding entries got other destinations", func(n *node, own objects) error {
			return each(own.fdb, func(e *netlink.Neigh) error {
				if err := n.conn.DelFDB(e); err != nil { // the kernel does not replace an entry for broadcasts
					return err
				}
				e.IP = spareAddress(e.IP)
				return n.conn.SetFDB(e)
			})
		}},
		{"its links got another MTU", func(n *node, own objects) error {
			return each(own.links, func(l *netlink.Link) error { return n.conn.SetMTU(*l, (*l).Attrs().MTU-1) })
		}},
		{"its links were set down", func(n *node, own objects) error {
			return each(own.links, func(l *netlink.Link) error { return n.conn.SetDown(*l) })
		}},
	})
}

// mustRepair checks that a node returns to its state after each damage.
func (w *network) mustRepair(damages []damage) {
	w.Helper()
	a, b := w.node(), w.node()
	bare := a.objects()
	w.join(a, b)
	want := a.steadyState()

	for _, d := range damages {
		a.agent.pause(func() { w.must(d.do(a, a.objects().since(bare)), "cause drift: "+d.name) })
		w.eventually("repair the node after "+d.name, func() error { return a.differs(want) })
		w.settle()
		w.mustConnect(a, b)
	}
}

// each calls fn for the elements until a call fails.
func each[T any](list []T, fn func(*T) error) error {
	for i := range list {
		if err := fn(&list[i]); err != nil {
			return err
		}
	}
	return nil
}

// spareAddress returns an unused address in the same subnet.
func spareAddress(ip net.IP) net.IP {
	addr, _ := netip.AddrFromSlice(ip)
	other := addr.Unmap().AsSlice()
	other[len(other)-1] = spare
	return other
}
