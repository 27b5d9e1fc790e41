package netif

import (
	"bytes"
	"fmt"
	"math"
	"net"
	"slices"
)

// Device describes a virtual interface for [Namespace.CreateLink].
type Device struct {
	Kind  string // "macvlan", "ipvlan", "vlan", "dummy" or "ifb"
	Name  string
	Alias string           // identifies the owner; at most 255 bytes
	MTU   int              // bytes; 0: the parent's, or 1500
	MAC   net.HardwareAddr // nil: a random one; for vlan the parent's, which ipvlan always has

	// Parent is the name of the interface that carries the frames of a macvlan, ipvlan or vlan.
	Parent string

	// Mode is "bridge", "private", "vepa" or "passthru" for macvlan, and "l2", "l3" or "l3s" for
	// ipvlan; empty: the first of these.
	Mode string

	VLAN int // the ID of a vlan, 0 to 4094
}

// Validate reports the first invalid field other than Name, Alias and Parent; nil for a valid device.
// It does not send a request to the kernel.
func (d Device) Validate() error {
	modes, known := d.modes()
	switch {
	case !known:
		return fmt.Errorf("unknown kind %q; use macvlan, ipvlan, vlan, dummy or ifb", d.Kind)
	case d.Mode != "" && modes == nil:
		return fmt.Errorf("mode %q: a %s does not have modes; omit it", d.Mode, d.Kind)
	case d.Mode != "" && !slices.Contains(modes, d.Mode):
		return fmt.Errorf("mode %q: is not a mode of %s; use one of %q", d.Mode, d.Kind, modes)
	case d.VLAN < 0, d.VLAN > 4094, d.VLAN != 0 && d.Kind != "vlan":
		return fmt.Errorf("VLAN %d: use 0 to 4094, and only for the kind vlan", d.VLAN)
	case len(d.MAC) > 0 && d.Kind == "ipvlan":
		return fmt.Errorf("MAC address %s: an ipvlan has the address of its parent; omit it", d.MAC)
	case len(d.MAC) > 0 && !isUnicastMAC(d.MAC):
		return fmt.Errorf("MAC address %s: is not a unicast address of six bytes; use one such as 02:00:00:00:00:01", d.MAC)
	case d.MTU != 0:
		return checkMTU(d.MTU)
	}
	return nil
}

// modes returns the modes of the kind, the default first.
func (d Device) modes() (modes []string, known bool) {
	switch d.Kind {
	case "macvlan":
		return []string{"bridge", "private", "vepa", "passthru"}, true
	case "ipvlan":
		return []string{"l2", "l3", "l3s"}, true
	}
	return nil, d.Kind == "vlan" || d.Kind == "dummy" || d.Kind == "ifb"
}

func checkMTU(mtu int) error {
	if mtu <= 0 || mtu > math.MaxInt32 {
		return fmt.Errorf("MTU %d: is not a size in bytes; use one such as 1500", mtu)
	}
	return nil
}

func isUnicastMAC(mac net.HardwareAddr) bool { return len(mac) == 6 && mac[0]&1 == 0 && !isZero(mac) }

func isZero(mac net.HardwareAddr) bool { return len(bytes.Trim(mac, "\x00")) == 0 }
