package nl

import (
	"bytes"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// PortForwarding is the state of a bridge port that passes frames (BR_STATE_FORWARDING of
// linux/if_bridge.h).
const PortForwarding = 3

// BridgePort is one port of a bridge.
type BridgePort struct {
	State    int  // STP state; without STP it is [PortForwarding] once the port has a carrier
	Hairpin  bool // sends frames out of the port at which they arrived
	Isolated bool // does not exchange frames with other isolated ports
}

// PortVLAN is one VLAN of a bridge port.
type PortVLAN struct {
	ID       int
	Untagged bool // frames leave without the tag
	Default  bool // frames without a tag belong to it (PVID)
}

// SetVLANFiltering enables or disables the VLAN filter of a bridge. A kernel without the
// filter returns EOPNOTSUPP.
func (c *Conn) SetVLANFiltering(bridge netlink.Link, on bool) error {
	return c.changeInfo("set VLAN filtering of bridge", bridge, "bridge", func(data *nlsys.RtAttr) {
		data.AddRtAttr(nlsys.IFLA_BR_VLAN_FILTERING, flag(on))
	})
}

// ProbeVLANFiltering returns [errors.ErrUnsupported] if the kernel's bridges cannot filter VLANs. It
// does not change anything.
func (c *Conn) ProbeVLANFiltering() error {
	// A kernel with the filter refuses the protocol before the name, with EPROTONOSUPPORT.
	return c.probe("bridge", nlsys.IFLA_BR_VLAN_PROTOCOL, []byte{0, 0}, unix.EINVAL)
}

// SetPromiscuous turns a link's promiscuous mode on or off.
func (c *Conn) SetPromiscuous(l netlink.Link, on bool) error {
	if on {
		return c.onLink("set promiscuous mode of link", l, c.plain.SetPromiscOn)
	}
	return c.onLink("disable promiscuous mode of link", l, c.plain.SetPromiscOff)
}

// BridgePort returns the settings and the state of a bridge port, or an error that matches
// [ErrNotFound] if the link is not a port of a bridge.
func (c *Conn) BridgePort(l netlink.Link) (BridgePort, error) {
	const op = "get bridge port"
	attrs, err := c.attrsOf(op, l)
	if err != nil {
		return BridgePort{}, err
	}

	info := attrs.Get(unix.IFLA_LINKINFO)
	if string(info.Get(nlsys.IFLA_INFO_SLAVE_KIND)) != "bridge\x00" {
		return BridgePort{}, &Error{Op: op, Object: describe(l), Err: unix.ENODEV}
	}

	number := func(kind uint16) (n int) {
		for _, b := range info.Get(nlsys.IFLA_INFO_SLAVE_DATA, kind) {
			n = int(b)
		}
		return n
	}
	return BridgePort{
		State:    number(nlsys.IFLA_BRPORT_STATE),
		Hairpin:  number(nlsys.IFLA_BRPORT_MODE) != 0,
		Isolated: number(nlsys.IFLA_BRPORT_ISOLATED) != 0,
	}, nil
}

// SetBridgePort changes the settings of a bridge port; it ignores State, which the bridge
// controls. A kernel before 4.18 ignores Isolated.
func (c *Conn) SetBridgePort(l netlink.Link, p BridgePort) error {
	return c.onLink("set bridge port", l, func(l netlink.Link) error {
		settings := nlsys.NewRtAttr(unix.IFLA_PROTINFO|unix.NLA_F_NESTED, nil)
		settings.AddRtAttr(nlsys.IFLA_BRPORT_MODE, flag(p.Hairpin))
		settings.AddRtAttr(nlsys.IFLA_BRPORT_ISOLATED, flag(p.Isolated))
		return c.changeLink(unix.RTM_SETLINK, unix.AF_BRIDGE, l, settings)
	})
}

// flag encodes a boolean netlink attribute.
func flag(on bool) []byte {
	if on {
		return []byte{1}
	}
	return []byte{0}
}

// PortVLANs returns the VLANs of a bridge port; see [ErrPartial].
func (c *Conn) PortVLANs(l netlink.Link) ([]PortVLAN, error) {
	const op = "get VLANs of bridge port"
	found, err := c.resolve(l)
	if err != nil {
		return nil, &Error{Op: op, Object: describe(l), Err: err}
	}

	return dump(c, op, describe(l), func() ([]PortVLAN, error) {
		all, err := c.plain.BridgeVlanList()
		var vlans []PortVLAN
		for _, v := range all[int32(found.Attrs().Index)] {
			vlans = append(vlans, PortVLAN{ID: int(v.Vid), Untagged: v.EngressUntag(), Default: v.PortVID()})
		}
		return vlans, err
	})
}

// These are the last arguments of the library's VLAN calls. They address the port's bridge, not the port's own driver.
const vlanSelf, vlanMaster = false, true

// AddPortVLANs adds the VLANs from v.ID to last to a bridge port, or changes them.
func (c *Conn) AddPortVLANs(l netlink.Link, v PortVLAN, last int) error {
	return c.onLink("add VLAN to bridge port", l, func(l netlink.Link) error {
		if last == v.ID {
			return c.plain.BridgeVlanAdd(l, uint16(v.ID), v.Default, v.Untagged, vlanSelf, vlanMaster)
		}
		return c.plain.BridgeVlanAddRange(l, uint16(v.ID), uint16(last), v.Default, v.Untagged, vlanSelf, vlanMaster)
	})
}

// DelPortVLAN removes a bridge port from a VLAN.
func (c *Conn) DelPortVLAN(l netlink.Link, id int) error {
	return c.onLink("delete VLAN of bridge port", l, func(l netlink.Link) error {
		const pvid, untagged = false, false
		return c.plain.BridgeVlanDel(l, uint16(id), pvid, untagged, vlanSelf, vlanMaster)
	})
}

// ReadBridgeNetfilter reads a bridge in the namespace of the calling thread. With [ErrNotFound] it still returns the
// host-wide state. A kernel that was built without br_netfilter has no options to set, so they count as enabled.
func ReadBridgeNetfilter(bridge string) (BridgeNetfilter, error) {
	c, err := Open()
	if err != nil {
		return BridgeNetfilter{}, err
	}
	defer c.Close()

	ipv4, missing := c.Sysctl("net/bridge/bridge-nf-call-iptables")
	ipv6, _ := c.Sysctl("net/bridge/bridge-nf-call-ip6tables")
	state := BridgeNetfilter{Loaded: missing == nil, IPv4: ipv4 == "1", IPv6: ipv6 == "1"}

	link, err := c.BriefLink(bridge)
	if err != nil || link.Type() != "bridge" {
		return state, err
	}
	attrs, err := c.attrsOf("get netfilter options of bridge", link)
	if err != nil {
		return state, err
	}

	options := attrs.Get(unix.IFLA_LINKINFO, unix.IFLA_INFO_DATA)
	calls4 := !bytes.Equal(options.Get(unix.IFLA_BR_NF_CALL_IPTABLES), flag(false))
	calls6 := !bytes.Equal(options.Get(unix.IFLA_BR_NF_CALL_IP6TABLES), flag(false))
	state.Enabled = calls4 && calls6
	state.IPv4 = state.IPv4 || (state.Loaded && calls4)
	state.IPv6 = state.IPv6 || (state.Loaded && calls6)
	return state, nil
}

// EnableBridgeNetfilter sets the options nf_call_iptables and nf_call_ip6tables of a bridge. Unlike the sysctls, they
// leave the host's other bridges alone. They take effect as soon as br_netfilter is loaded.
func EnableBridgeNetfilter(bridge string) error {
	c, err := Open()
	if err != nil {
		return err
	}
	defer c.Close()

	link, err := c.BriefLink(bridge)
	if err != nil {
		return err
	}

	return c.changeInfo("set netfilter options of bridge", link, "bridge", func(data *nlsys.RtAttr) {
		data.AddRtAttr(unix.IFLA_BR_NF_CALL_IPTABLES, flag(true))
		data.AddRtAttr(unix.IFLA_BR_NF_CALL_IP6TABLES, flag(true))
	})
}

// Floods reports whether a bridge copies the unicast frames for unknown MAC addresses to this port.
func (c *Conn) Floods(port netlink.Link) (bool, error) {
	attrs, err := c.attrsOf("get bridge port", port)
	floods := attrs.Get(unix.IFLA_LINKINFO, nlsys.IFLA_INFO_SLAVE_DATA, nlsys.IFLA_BRPORT_UNICAST_FLOOD)
	return bytes.Equal(floods, flag(true)), err
}

// SetFlooding sets what [Conn.Floods] reports. The port gets broadcast and multicast either way.
func (c *Conn) SetFlooding(port netlink.Link, on bool) error {
	return c.onLink("set flooding of bridge port", port, func(l netlink.Link) error {
		settings := nlsys.NewRtAttr(unix.IFLA_PROTINFO|unix.NLA_F_NESTED, nil)
		settings.AddRtAttr(nlsys.IFLA_BRPORT_UNICAST_FLOOD, flag(on))
		return c.changeLink(unix.RTM_SETLINK, unix.AF_BRIDGE, l, settings)
	})
}
