package routed

import (
	"bytes"
	"fmt"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// checkAdoption returns nil if the backend may take over a foreign link that has the device's name, and otherwise a
// finding with the reason. want is the result of Config.Device.
func (c Config) checkAdoption(link, want netlink.Link) error {
	o := hostnet.NameTaken(link.Attrs().Name, link.Type())
	switch {
	case c.Adopt == nil:
	case link.Attrs().Alias != "":
		o = hostnet.AliasTaken(link.Attrs().Name, link.Type(), link.Attrs().Alias)
	case !c.Adopt(link):
		o.Reason += ", and Config.Adopt has declined it"
	default:
		difference := wireDifference(link, want)
		if difference == "" {
			return nil
		}
		o.Reason = "cannot take over the link with this name, because it has " + difference
		o.Fix = "let Config.Device return the link's settings, or remove the link"
	}
	return o.Finding()
}

// explainCollision returns the error for a new VXLAN device that the kernel has refused as a duplicate. It names the
// device that has the same VNI and port.
func (c Config) explainCollision(conn *hostnet.Conn, want *netlink.Vxlan, cause error) error {
	links, _ := conn.Links() // without them, the cause has to do
	for _, l := range links {
		if v, ok := l.(*netlink.Vxlan); ok && v.VxlanId == want.VxlanId && v.Port == want.Port {
			adoptable := c.Adopt != nil && bytes.Equal(v.HardwareAddr, want.HardwareAddr)
			return hostnet.Wrap(hostnet.VNITaken(v.Name, v.VxlanId, v.Port, adoptable).Finding(), cause)
		}
	}
	return cause
}

// wireDifference names a setting in which the packets of the two links would differ, or returns "". Such a link would
// work until the backend next creates the device, and then be cut off from the other nodes.
func wireDifference(link, want netlink.Link) string {
	differs := func(setting string, has, wants any) string {
		return fmt.Sprintf("%s %v instead of %v", setting, has, wants)
	}
	if link.Type() != want.Type() {
		return differs("the kind", link.Type(), want.Type())
	}

	has, isVXLAN := link.(*netlink.Vxlan)
	wants, wantsVXLAN := want.(*netlink.Vxlan)
	switch {
	case !isVXLAN || !wantsVXLAN:
	case has.FlowBased != wants.FlowBased:
		return differs("FlowBased", has.FlowBased, wants.FlowBased)
	case has.VxlanId != wants.VxlanId && !wants.FlowBased:
		return differs("VxlanId", has.VxlanId, wants.VxlanId)
	case has.Port != wants.Port && wants.Port != 0: // 0 leaves the port to the kernel
		return differs("Port", has.Port, wants.Port)
	case has.GBP != wants.GBP:
		return differs("GBP", has.GBP, wants.GBP)
	}
	return ""
}
