package vxlan

import (
	"fmt"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// ours returns the link as a VXLAN device, or nil for another kind, and reports whether the backend owns it or may take
// it over.
func (k *kernel) ours(l netlink.Link) (*netlink.Vxlan, bool) {
	v, ok := l.(*netlink.Vxlan)
	if !ok {
		return nil, false
	}
	if v.Alias != "" {
		return v, v.Alias == k.config.alias() || k.hasOurAltName(v)
	}

	self := k.pods.Self()
	hasOurName := v.Name == k.config.Device || v.Name == tunnelOf(v).Device()
	if !hasOurName || self.MAC == (overlay.MAC{}) {
		return v, false
	}

	// Only we derive this address, so we have just created the device, or were killed before we could set its alias.
	mac := macOf(v.HardwareAddr)
	if mac == overlay.TunnelMAC(self.UID) {
		return v, true
	}

	// Another program may have made this device, and other nodes may depend on its settings.
	return v, mac == self.MAC && len(k.takeoverConflicts(v)) == 0
}

// takeoverConflicts names the settings that a device would lose with the backend.
func (k *kernel) takeoverConflicts(v *netlink.Vxlan) []string {
	id := tunnelOf(v) // a listener's name says what it is for
	if v.Name == k.config.Device {
		id = k.config.tunnel()
	}

	want := device{VNI: id.VNI, Port: id.Port, Local: k.pods.Self().Underlay}
	conflicts := want.fixedDifferences(deviceOf(v))

	// We could keep this setting, but after a reboot our own device would drop the packets of nodes that rely on it.
	if v.UDP6ZeroCSumRx && want.Local.Is6() {
		conflicts = append(conflicts, "udp6zerocsumrx")
	}
	return conflicts
}

// isForeign reports whether a link exists, and is not ours.
func (k *kernel) isForeign(name string) bool {
	conn, err := k.connect()
	if err != nil {
		return false
	}
	l, err := conn.Link(name)
	if err != nil {
		return false
	}

	_, ours := k.ours(l)
	return !ours
}

// nameTaken returns the error for a foreign link with the name of our device. For a VXLAN device, it also says why
// the backend doesn't take it over.
func (k *kernel) nameTaken(l netlink.Link) error {
	o := hostnet.NameTaken(l.Attrs().Name, l.Type())
	own := k.pods.Self().MAC

	switch v, isVXLAN := l.(*netlink.Vxlan); {
	case !isVXLAN || own == overlay.MAC{}:
	case v.Alias != "":
		o = hostnet.AliasTaken(v.Name, v.Type(), v.Alias)
	case macOf(v.HardwareAddr) != own:
		o.Reason += fmt.Sprintf(", and has the MAC address %v instead of this node's %v", v.HardwareAddr, own)
		o.Fix = "if it is yours, give the node that MAC address to take it over; otherwise " + o.Fix
	default:
		o.Reason = "cannot take over the vxlan link with this name, because it has " +
			strings.Join(k.takeoverConflicts(v), ", ")
		o.Fix = k.takeoverFix(v) + ", or remove the link"
	}
	return obstacleError(o)
}

// takeoverFix says how to keep a device that has takeover conflicts.
func (k *kernel) takeoverFix(v *netlink.Vxlan) string {
	switch {
	case v.MasterIndex != 0:
		return "for a device in a bridge or a VRF, write your own tables with package reconcile"
	case v.Name == k.config.Device && tunnelOf(v) != k.config.tunnel() && !v.FlowBased:
		return fmt.Sprintf("configure VNI %d and port %d", v.VxlanId, v.Port)
	}
	return "use package overlay/routed, which can keep that"
}

// vniTaken returns the error for a foreign device with our VNI and port.
func (k *kernel) vniTaken(v *netlink.Vxlan) error {
	hasOwnMAC := macOf(v.HardwareAddr) == k.pods.Self().MAC
	return obstacleError(hostnet.VNITaken(v.Name, v.VxlanId, v.Port, hasOwnMAC))
}
