package vxlan

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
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
	Learning  bool   // of forwarding entries
	Down      bool
	NoARP     bool   // does not resolve addresses, not even with permanent neighbours
	Unmarked  bool   // lacks the backend's alias
	LinkLocal bool   // creates an IPv6 link-local address for itself
	Bare      bool   // a listener that lacks its address
	Odd       string // other settings that should not exist
}

// changeable reports whether the kernel can change o to d without a new device.
func (d device) changeable(o device) bool {
	return d.VNI == o.VNI && d.Port == o.Port && d.Odd == o.Odd && d.Local.BitLen() == o.Local.BitLen()
}

func (d device) String() string {
	s := fmt.Sprintf("vni %d port %d local %v mac %v", d.VNI, d.Port, d.Local, d.MAC)
	s = with(s, d.MTU == 0, "mtu auto")
	s = with(s, d.MTU != 0, fmt.Sprintf("mtu %d", d.MTU))
	s = with(s, d.Underlay != "", "dev "+d.Underlay)
	s = with(s, d.Learning, "learning")
	s = with(s, d.Down, "down")
	s = with(s, d.NoARP, "noarp")
	s = with(s, d.Unmarked, "unmarked")
	s = with(s, d.LinkLocal, "link-local")
	s = with(s, d.Bare, "without address")
	return with(s, d.Odd != "", d.Odd)
}

// address is the state of an address of the device; the key is the address.
type address struct {
	Unusable bool // IPv6: tentative, or a duplicate was detected
}

func (a address) String() string { return with("present", a.Unusable, "but unusable") }

// neighbor maps a tunnel address, its key, to a MAC address.
type neighbor struct {
	MAC     overlay.MAC
	Dynamic bool // not permanent
}

func (n neighbor) String() string { return with("at "+n.MAC.String(), n.Dynamic, "dynamic") }

// fdbKey identifies a forwarding entry. The kernel stores one destination per unicast
// MAC address, and several for a group or the all-zero address.
type fdbKey struct {
	MAC   overlay.MAC
	Group netip.Addr // the destination, when MAC can have several
}

func (k fdbKey) String() string {
	if k.Group.IsValid() {
		return k.MAC.String() + " at " + k.Group.String()
	}
	return k.MAC.String()
}

// fdbEntry is the destination of frames for a MAC address.
type fdbEntry struct {
	Dst       netip.Addr
	Port, VNI int  // 0: as the device
	Dynamic   bool // learned, or not permanent
}

func (e fdbEntry) String() string {
	s := with("at "+e.Dst.String(), e.Dynamic, "dynamic")
	return with(with(s, e.Port != 0, fmt.Sprintf("port %d", e.Port)), e.VNI != 0, fmt.Sprintf("vni %d", e.VNI))
}

// with adds a word if on is true.
func with(s string, on bool, word string) string {
	if on {
		return s + " " + word
	}
	return s
}

// routeKey identifies a route: the kernel has one per destination, metric and (IPv4)
// type of service.
type routeKey struct {
	Prefix netip.Prefix
	Metric int
	TOS    int
}

func (k routeKey) String() string {
	switch {
	case k.TOS != 0:
		return fmt.Sprintf("%v metric %d tos %d", k.Prefix, k.Metric, k.TOS)
	case k.Metric != Metric(k.Prefix):
		return fmt.Sprintf("%v metric %d", k.Prefix, k.Metric)
	default:
		return k.Prefix.String()
	}
}

// route leads to a Pod CIDR.
type route struct {
	Via, Src netip.Addr
	Path     overlay.Path
	Odd      string // other settings that should not exist

	MTU       int32 // of the peer; 0: unlimited
	DeviceMTU int32 // of an observed route; 0 in a desired route, which does not depend on the kernel
}

// mtuOn returns the MTU that the route has in the kernel. It must not exceed the MTU of the device, which it would override.
func (r route) mtuOn(device int32) int32 {
	if device != 0 && r.MTU >= device {
		return 0
	}
	return r.MTU
}

func (r route) equal(observed route) bool {
	r.MTU, r.DeviceMTU = r.mtuOn(observed.DeviceMTU), observed.DeviceMTU
	return r == observed
}

func (r route) String() string {
	s := fmt.Sprintf("%v via %v src %v", r.Path, r.Via, r.Src)
	return with(with(s, r.MTU != 0, fmt.Sprintf("mtu %d", r.MTU)), r.Odd != "", r.Odd)
}
