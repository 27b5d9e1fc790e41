package vxlan

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// fakeKernel is a netConn with state and faults. As Linux does, it deletes routes and neighbors with their link or
// source address without an event.
type fakeKernel struct {
	netConn // nil: other requests panic

	mu        sync.Mutex
	random    *rand.Rand
	faults    float64 // probability of a fault of a call
	lies      bool    // dumps also omit entries without an error
	old       bool    // it lacks alternative names
	refused   netip.Prefix
	writes    int
	lastWrite int // if set, later writes have no effect, as after a kill
	index     int
	devices   map[int]*netlink.Vxlan
	underlay  netlink.Device
	addrs     map[fakeAddr]bool
	sysctls   map[string]string
	routes    map[routeKey]nl.Route
	neighbors map[nl.Neighbor]nl.Neighbor // by fakeKey
	queue     chan nl.Event
}

type fakeAddr struct {
	link   int
	prefix netip.Prefix
}

func fakeKey(n nl.Neighbor) nl.Neighbor {
	if n.Forwarding {
		return nl.Neighbor{Link: n.Link, MAC: n.MAC, Forwarding: true}
	}
	return nl.Neighbor{Link: n.Link, IP: n.IP}
}

func newFakeKernel(seed uint64, local netip.Addr) *fakeKernel {
	return &fakeKernel{
		random: rand.New(rand.NewPCG(seed, 1)), index: 10, devices: map[int]*netlink.Vxlan{},
		underlay: netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 2, Name: "eth0", MTU: 1500}},
		addrs:    map[fakeAddr]bool{{2, netip.PrefixFrom(local, 24)}: true}, sysctls: map[string]string{},
		routes: map[routeKey]nl.Route{}, neighbors: map[nl.Neighbor]nl.Neighbor{}, queue: make(chan nl.Event, 1<<12),
	}
}

func (k *fakeKernel) unlucky() bool { return k.random.Float64() < k.faults }

func (k *fakeKernel) locked(do func()) {
	k.mu.Lock()
	defer k.mu.Unlock()
	do()
}

// call runs a request, which may be slow, be refused, or lose its answer.
func (k *fakeKernel) call(do func() error) (err error) {
	var delay time.Duration
	k.locked(func() {
		if k.unlucky() {
			delay = time.Duration(k.random.IntN(300)) * time.Millisecond
		}
		if k.unlucky() {
			err = []error{unix.EBUSY, unix.ENOBUFS, unix.EEXIST}[k.random.IntN(3)]
		} else if err = do(); k.unlucky() {
			err = unix.ENOBUFS
		}
	})
	time.Sleep(delay)
	if err != nil {
		return &nl.Error{Op: "fake", Err: err}
	}
	return nil
}

func (k *fakeKernel) write(do func() error) error {
	return k.call(func() error {
		k.writes++
		if k.lastWrite > 0 && k.writes > k.lastWrite {
			return unix.EBUSY
		}
		return do()
	})
}

// fakeDump returns entries, of which some may be missing or doubled.
func fakeDump[T any](k *fakeKernel, list func(add func(T))) (all []T, err error) {
	err = k.call(func() (err error) {
		if k.unlucky() {
			err = nl.ErrPartial
		}
		list(func(entry T) {
			if err != nil && k.random.IntN(2) == 0 || k.lies && k.unlucky() {
				return
			}
			all = append(all, entry)
			if k.unlucky() {
				all = append(all, entry)
			}
		})
		return err
	})
	return all, err
}

func (k *fakeKernel) announce(e nl.Event) {
	if k.unlucky() {
		e = nl.Event{Kind: nl.Overflow}
	}
	k.queue <- e
}

type fakeEvents chan nl.Event

func (k *fakeKernel) events(context.Context) (subscription, error) { return fakeEvents(k.queue), nil }

func (fakeEvents) Close() error { return nil }

func (q fakeEvents) Receive(ctx context.Context) ([]nl.Event, error) {
	select {
	case e := <-q:
		return []nl.Event{e}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (k *fakeKernel) device(name string, index int) *netlink.Vxlan {
	for _, v := range k.devices {
		if v.Index == index || index == 0 && v.Name == name {
			return v
		}
	}
	return nil
}

func copyOf[T any](v T) *T { return &v }

func (k *fakeKernel) get(name string, index int) (l netlink.Link, err error) {
	err = k.call(func() error {
		if v := k.device(name, index); v != nil {
			l = copyOf(*v)
		} else if index == k.underlay.Index {
			l = copyOf(k.underlay)
		} else {
			return unix.ENODEV
		}
		return nil
	})
	return l, err
}

func (k *fakeKernel) Link(name string) (netlink.Link, error)      { return k.get(name, 0) }
func (k *fakeKernel) LinkByIndex(index int) (netlink.Link, error) { return k.get("", index) }

func (k *fakeKernel) BriefLinkByIndex(index int) (netlink.Link, error) { return k.get("", index) }
func (k *fakeKernel) SharedLinks() ([]netlink.Link, error)             { return k.Links() }
func (k *fakeKernel) SharedAddrs(family int) ([]netlink.Addr, error)   { return k.Addrs(nil, family) }

func (k *fakeKernel) Links() ([]netlink.Link, error) {
	return fakeDump(k, func(add func(netlink.Link)) {
		for _, v := range k.devices {
			add(copyOf(*v))
		}
	})
}

func (k *fakeKernel) AddLink(l netlink.Link) error {
	v := *l.(*netlink.Vxlan)
	return k.write(func() error {
		for _, other := range k.devices {
			if other.Name == v.Name || tunnelOf(other) == tunnelOf(&v) {
				return unix.EEXIST
			}
		}
		k.insert(v)
		return nil
	})
}

func (k *fakeKernel) insert(v netlink.Vxlan) {
	k.index++
	v.Index, k.devices[k.index] = k.index, &v
	k.announce(nl.Event{Kind: nl.LinkEvent, Link: v.Index})
}

func (k *fakeKernel) change(l netlink.Link, kind nl.EventKind, do func(*netlink.Vxlan)) error {
	return k.write(func() error {
		v := k.device(l.Attrs().Name, l.Attrs().Index)
		if v == nil {
			return unix.ENODEV
		}
		do(v)
		k.announce(nl.Event{Kind: kind, Link: v.Index})
		return nil
	})
}

func (k *fakeKernel) down(v *netlink.Vxlan) {
	v.Flags &^= net.FlagUp
	maps.DeleteFunc(k.routes, func(_ routeKey, r nl.Route) bool { return r.Link == v.Index })
	maps.DeleteFunc(k.neighbors, func(n, _ nl.Neighbor) bool { return n.Link == v.Index && !n.Forwarding })
}

func (k *fakeKernel) remove(v *netlink.Vxlan) {
	k.down(v)
	maps.DeleteFunc(k.neighbors, func(n, _ nl.Neighbor) bool { return n.Link == v.Index })
	k.dropAddrs(v)
	delete(k.devices, v.Index)
}

func (k *fakeKernel) dropAddrs(v *netlink.Vxlan) {
	maps.DeleteFunc(k.addrs, func(a fakeAddr, _ bool) bool { return a.link == v.Index })
	maps.DeleteFunc(k.routes, func(_ routeKey, r nl.Route) bool { return r.Src.IsValid() && !k.local(r.Src) })
}

func (k *fakeKernel) local(addr netip.Addr) bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(k.addrs)), func(a fakeAddr) bool {
		return a.prefix.Addr() == addr
	})
}

func (k *fakeKernel) DelLink(l netlink.Link) error { return k.change(l, nl.LinkEvent, k.remove) }
func (k *fakeKernel) SetDown(l netlink.Link) error { return k.change(l, nl.LinkEvent, k.down) }

func (k *fakeKernel) SetUp(l netlink.Link) error {
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) { v.Flags |= net.FlagUp })
}

func (k *fakeKernel) AddAltName(l netlink.Link, name string) error {
	if k.old {
		return &nl.Error{Op: "fake", Err: unix.EOPNOTSUPP}
	}
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) { v.AltNames = append(slices.Clip(v.AltNames), name) })
}

func (k *fakeKernel) DelAltName(l netlink.Link, name string) error {
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) {
		v.AltNames = slices.DeleteFunc(slices.Clone(v.AltNames), func(other string) bool { return other == name })
	})
}

func (k *fakeKernel) SetAlias(l netlink.Link, alias string) error {
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) { v.Alias = alias })
}

func (k *fakeKernel) SetName(l netlink.Link, name string) (taken error) {
	err := k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) {
		if other := k.device(name, 0); other != nil && other != v {
			taken = &nl.Error{Op: "fake", Err: unix.EEXIST}
			return
		}
		v.Name = name
	})
	return cmp.Or(err, taken)
}

func (k *fakeKernel) SetMAC(l netlink.Link, mac net.HardwareAddr) error {
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) { v.HardwareAddr = mac })
}

func (k *fakeKernel) SetMTU(l netlink.Link, mtu int) error {
	return k.change(l, nl.LinkEvent, func(v *netlink.Vxlan) { v.MTU = mtu })
}

func (k *fakeKernel) WriteAddress(l netlink.Link, w addressWrite) error {
	return k.change(l, nl.AddrEvent, func(v *netlink.Vxlan) { k.addrs[fakeAddr{v.Index, w.Key}] = true })
}

func (k *fakeKernel) Addresses(l netlink.Link) (map[netip.Prefix]hostnet.Address, error) {
	all, err := k.Addrs(l, netlink.FAMILY_ALL)
	seen := map[netip.Prefix]hostnet.Address{}
	for _, a := range all {
		seen[inet.Prefix(a.IPNet)] = hostnet.Address{}
	}
	return seen, err
}

func (k *fakeKernel) Addrs(l netlink.Link, _ int) ([]netlink.Addr, error) {
	return fakeDump(k, func(add func(netlink.Addr)) {
		for a := range k.addrs {
			if v := k.devices[a.link]; l == nil || v != nil && v == k.device(l.Attrs().Name, l.Attrs().Index) {
				add(netlink.Addr{IPNet: inet.IPNet(a.prefix), LinkIndex: a.link})
			}
		}
	})
}

func (k *fakeKernel) Sysctl(key string) (value string, err error) {
	err = k.call(func() error { value = cmp.Or(k.sysctls[key], "0"); return nil })
	return value, err
}

func (k *fakeKernel) SetSysctl(key, value string) (bool, error) {
	return true, k.write(func() error { k.sysctls[key] = value; return nil })
}

func (k *fakeKernel) KeepAdvertisements() error         { return nil }
func (k *fakeKernel) AwaitLocalRoutes() error           { return nil }
func (k *fakeKernel) Rules(int) ([]netlink.Rule, error) { return nil, nil }

func (k *fakeKernel) EachRoute(family, _ int, take func(*nl.Route)) error {
	all, err := fakeDump(k, func(add func(nl.Route)) {
		for _, r := range k.routes {
			if r.Dst.Addr().Is4() == (family == unix.AF_INET) {
				add(r)
			}
		}
	})
	for _, r := range all {
		take(&r)
	}
	return err
}

func (k *fakeKernel) RouteFor(dst, _ netip.Addr) (nl.Route, error) {
	r := nl.Route{Dst: netip.PrefixFrom(dst, 8).Masked(), Link: k.underlay.Index, Type: unix.RTN_UNICAST}
	return r, k.call(func() error { return nil })
}

func (k *fakeKernel) EachLearnedMTU(func(netip.Addr, int)) error { return nil }

func (k *fakeKernel) WriteRoutes(op nl.Op, all []nl.Route) (errs []error) {
	for _, r := range all {
		errs = append(errs, k.write(func() error { return k.writeRoute(op, r) }))
	}
	return errs
}

func (k *fakeKernel) writeRoute(op nl.Op, r nl.Route) error {
	have, exists := k.routes[keyOf(&r)]
	switch v := k.devices[r.Link]; {
	case op == nl.Delete:
		if have.Protocol == r.Protocol && (!r.Gateway.IsValid() || have.Gateway == r.Gateway) {
			delete(k.routes, keyOf(&r))
		}
	case r.Link != k.underlay.Index && (v == nil || v.Flags&net.FlagUp == 0):
		return unix.ENETDOWN
	case r.Dst == k.refused || r.Src.IsValid() && !k.local(r.Src):
		return unix.EINVAL
	case op == nl.Add && exists:
		return unix.EEXIST
	default:
		r.Table, r.Type = unix.RT_TABLE_MAIN, unix.RTN_UNICAST
		k.routes[keyOf(&r)] = r
	}
	return nil
}

func (k *fakeKernel) EachNeighbor(family, link int, take func(*nl.Neighbor)) error {
	all, err := fakeDump(k, func(add func(nl.Neighbor)) {
		for _, n := range k.neighbors {
			if n.Link == link && n.Forwarding == (family == unix.AF_BRIDGE) {
				add(n)
			}
		}
	})
	for _, n := range all {
		take(&n)
	}
	return err
}

func (k *fakeKernel) WriteNeighbors(op nl.Op, all []nl.Neighbor) (errs []error) {
	for _, n := range all {
		errs = append(errs, k.write(func() error {
			switch {
			case op == nl.Delete:
				delete(k.neighbors, fakeKey(n))
			case k.devices[n.Link] == nil:
				return unix.ENODEV
			default:
				k.neighbors[fakeKey(n)] = n
			}
			return nil
		}))
	}
	return errs
}
