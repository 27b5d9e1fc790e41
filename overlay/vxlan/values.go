package vxlan

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// device is the VXLAN device. Fields that depend on the underlay are relative to it, so
// that the desired device does not depend on the kernel, and equals a correct observed
// device.
type device struct {
	VNI, Port int
	Local     netip.Addr
	MAC       overlay.MAC
	MTU       int    // 0: the MTU of the underlay less the overhead
	Underlay  string // name of the underlay link; empty: the link that carries Local
	Learning  bool   // learns forwarding entries
	Down      bool
	NoARP     bool   // does not resolve addresses, not even with permanent neighbors
	Unmarked  bool   // lacks the backend's alias
	Unowned   bool   // its alternative names don't show the backend as its only owner
	LinkLocal bool   // creates an IPv6 link-local address for itself
	Offloads  bool   // checksum offload is on, despite SkipChecksumOffload
	Bare      bool   // a listener that lacks its address
	Odd       string // other settings that should not exist
}

// fixedDifferences names the settings of o that differ from d, and that only a new device can change.
func (d device) fixedDifferences(o device) (names []string) {
	if o.VNI != d.VNI {
		names = append(names, fmt.Sprintf("vni %d instead of %d", o.VNI, d.VNI))
	}
	if o.Port != d.Port {
		names = append(names, fmt.Sprintf("port %d instead of %d", o.Port, d.Port))
	}

	// A device without a local address runs over IPv4.
	if o.Local.Is6() != d.Local.Is6() {
		family := map[bool]string{true: "IPv6", false: "IPv4"}[o.Local.Is6()]
		names = append(names, fmt.Sprintf("an %s underlay instead of the local address %v", family, d.Local))
	}

	if o.Odd != d.Odd {
		names = append(names, o.Odd)
	}
	return names
}

func (d device) String() string {
	s := fmt.Sprintf("vni %d port %d local %v mac %v", d.VNI, d.Port, d.Local, d.MAC)
	s = hostnet.With(s, d.MTU == 0, "mtu auto")
	s = hostnet.With(s, d.MTU != 0, fmt.Sprintf("mtu %d", d.MTU))
	s = hostnet.With(s, d.Underlay != "", "dev "+d.Underlay)
	s = hostnet.With(s, d.Learning, "learning")
	s = hostnet.With(s, d.Down, "down")
	s = hostnet.With(s, d.NoARP, "noarp")
	s = hostnet.With(s, d.Unmarked, "unmarked")
	s = hostnet.With(s, d.Unowned, "without altname")
	s = hostnet.With(s, d.LinkLocal, "link-local")
	s = hostnet.With(s, d.Offloads, "checksum offload")
	s = hostnet.With(s, d.Bare, "without address")
	return hostnet.With(s, d.Odd != "", d.Odd)
}

// These are the values of [hostnet.Entries].
type (
	ip       = hostnet.IP
	neighbor = hostnet.Neighbor
	fdbKey   = hostnet.FDBKey
	fdbEntry = hostnet.FDBEntry
)

func ipOf(a netip.Addr) ip { return hostnet.IPOf(a) }

// routeKey identifies a route: the kernel has one per destination, metric and (IPv4)
// type of service.
type routeKey struct {
	Metric    uint32
	Dst       ip
	Bits, TOS uint8
}

func newRouteKey(dst netip.Prefix, metric, tos int) routeKey {
	return routeKey{Dst: ipOf(dst.Addr()), Bits: uint8(dst.Bits()), Metric: uint32(metric), TOS: uint8(tos)}
}

func (k routeKey) prefix() netip.Prefix { return netip.PrefixFrom(k.Dst.Addr(), int(k.Bits)) }

func (k routeKey) String() string {
	switch {
	case k.TOS != 0:
		return fmt.Sprintf("%v metric %d tos %d", k.prefix(), k.Metric, k.TOS)
	case int(k.Metric) != Metric(k.prefix()):
		return fmt.Sprintf("%v metric %d", k.prefix(), k.Metric)
	default:
		return k.prefix().String()
	}
}

// route leads to a Pod CIDR, or drops the packets for the rest of a pod range.
type route struct {
	Via, Src  ip
	Direct    bool // not through the tunnel
	Blackhole bool // all other fields are zero
	Odd       routeFlaws

	MTU int32 // advertised by the peer; 0: unlimited

	// Only observed routes have these, because a desired route doesn't depend on the kernel.
	DeviceMTU int32
	PathMTU   int32 // the largest pod packet that the underlay carries to the peer
}

// mtuOn returns the MTU that the route has in the kernel. It must not exceed the MTU of the device, which it
// would override.
func (r route) mtuOn(device, path int32) int32 {
	mtu := hostnet.LesserMTU(r.MTU, path)
	if device != 0 && mtu >= device {
		return 0
	}
	return mtu
}

func (r route) equal(observed route) bool {
	r.MTU = r.mtuOn(observed.DeviceMTU, observed.PathMTU)
	r.DeviceMTU, r.PathMTU = observed.DeviceMTU, observed.PathMTU
	return r == observed
}

func (r route) String() string {
	if r.Blackhole {
		return "blackhole"
	}

	path := overlay.Tunnel
	if r.Direct {
		path = overlay.Direct
	}

	s := fmt.Sprintf("%v via %v src %v", path, r.Via, r.Src)
	s = hostnet.With(s, r.MTU != 0, fmt.Sprintf("mtu %d", r.MTU))
	return hostnet.With(s, r.Odd != 0, r.Odd.String())
}

// routeFlaws is a set of properties that a route should not have.
type routeFlaws uint8

const (
	onAnotherLink routeFlaws = 1 << iota
	notOnLink
	notUnicast
	multipath
	encapsulated
	tuned
	twice
)

func (o routeFlaws) String() string {
	var names []string
	for i, name := range []string{
		"on another link", "not onlink", "not unicast", "multipath", "encapsulated", "with metrics", "twice",
	} {
		if o&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, ", ")
}
