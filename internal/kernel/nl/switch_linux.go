package nl

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// This file is for bridges and VXLAN devices that only switch the frames of others, and in which the host has no part.

const (
	// silentMTU is the MTU of a new link. It is too small for IPv6, which would otherwise join the all-routers group
	// before the kernel has cleared IFF_MULTICAST. Raising it also stops a bridge from following the MTUs of its ports.
	silentMTU = 68

	// maxLearned limits the MAC addresses that a link learns, so that forged ones cannot exhaust the host's memory. The
	// link floods the frames for the others.
	maxLearned = 16384

	// bridgeMaxLearned is IFLA_BR_FDB_MAX_LEARNED, which kernels before 6.7 ignore.
	bridgeMaxLearned = 49
)

// A SwitchLink has the settings of a bridge, a VXLAN device or a bridge port that the library omits or decodes slowly.
// Its requests don't skip the link's counters, because older kernels would then omit the IPv6 address mode, too.
type SwitchLink struct {
	Name, Kind, Alias  string
	AltNames           []string
	Index, Master, MTU int
	Group              uint32
	Up, ARP            bool
	LinkLocal          bool // IPv6 gives the link an address when it is up.

	Talks    bool // The bridge runs STP or snoops multicast, and both make it send frames.
	Filtered bool // The port has an option that changes which frames it gets.

	// These fields describe a VXLAN device.
	VNI, Port int
	Local     netip.Addr
	Learns    bool
}

// Link returns the link in the form that the methods of [Conn] take.
func (l SwitchLink) Link() netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: l.Index, Name: l.Name}}
}

// SwitchLinks returns all links; see [ErrPartial].
func (c *Conn) SwitchLinks() ([]SwitchLink, error) {
	request := linkHeader(unix.AF_UNSPEC, 0)
	return dump(c, "list", "links", func() (links []SwitchLink, err error) {
		err = c.raw.scan(unix.RTM_GETLINK, unix.NLM_F_DUMP, request, func(m []byte) {
			links = append(links, decodeSwitchLink(m))
		})
		return links, err
	})
}

// SwitchLink returns the link with an index, or with a name if the index is 0. An absent link yields the zero value.
func (c *Conn) SwitchLink(index int, name string) (SwitchLink, error) {
	var attrs []*nlsys.RtAttr
	if index == 0 {
		attrs = append(attrs, nlsys.NewRtAttr(unix.IFLA_IFNAME, nlsys.ZeroTerminated(name)))
	}

	answer, err := c.get(unix.RTM_GETLINK, linkHeader(unix.AF_UNSPEC, index), attrs...)
	switch {
	case absent(err):
		return SwitchLink{}, nil
	case err != nil:
		return SwitchLink{}, &Error{Op: "get link", Object: describe(SwitchLink{Index: index, Name: name}.Link()), Err: err}
	}
	return decodeSwitchLink(answer), nil
}

// decodeSwitchLink decodes a struct ifinfomsg and its attributes.
func decodeSwitchLink(m []byte) SwitchLink {
	header := nlsys.DeserializeIfInfomsg(m)
	l := SwitchLink{Index: int(header.Index), Up: header.Flags&unix.IFF_UP != 0, ARP: header.Flags&unix.IFF_NOARP == 0}

	for kind, value := range nlmsg.Attrs(m[unix.SizeofIfInfomsg:]).All() {
		switch kind {
		case unix.IFLA_IFNAME:
			l.Name = value.Text()
		case unix.IFLA_IFALIAS:
			l.Alias = value.Text()
		case unix.IFLA_PROP_LIST:
			for _, name := range value.All() {
				l.AltNames = append(l.AltNames, name.Text())
			}
		case unix.IFLA_MASTER:
			l.Master = int32At(value, 0)
		case unix.IFLA_MTU:
			l.MTU = int32At(value, 0)
		case unix.IFLA_GROUP:
			l.Group = uint32(int32At(value, 0))
		case unix.IFLA_AF_SPEC:
			mode := value.Get(unix.AF_INET6, unix.IFLA_INET6_ADDR_GEN_MODE)
			l.LinkLocal = len(mode) == 1 && mode[0] != addrGenModeNone
		case unix.IFLA_LINKINFO:
			l.decodeInfo(value)
		}
	}
	return l
}

// decodeInfo decodes the attributes that depend on the kind of the link and of its master.
func (l *SwitchLink) decodeInfo(info nlmsg.Attrs) {
	on := func(value nlmsg.Attrs) bool { return slices.ContainsFunc(value, func(b byte) bool { return b != 0 }) }

	l.Kind = info.Get(unix.IFLA_INFO_KIND).Text()
	switch data := info.Get(unix.IFLA_INFO_DATA); l.Kind {
	case "bridge":
		l.Talks = on(data.Get(unix.IFLA_BR_STP_STATE)) || on(data.Get(unix.IFLA_BR_MCAST_SNOOPING))
	case "vxlan":
		l.VNI = int32At(data.Get(unix.IFLA_VXLAN_ID), 0)
		l.Learns = on(data.Get(unix.IFLA_VXLAN_LEARNING))
		l.Local, _ = netip.AddrFromSlice(slices.Concat(data.Get(unix.IFLA_VXLAN_LOCAL), data.Get(unix.IFLA_VXLAN_LOCAL6)))
		if port := data.Get(unix.IFLA_VXLAN_PORT); len(port) == 2 {
			l.Port = int(binary.BigEndian.Uint16(port))
		}
	}

	if port := info.Get(unix.IFLA_INFO_SLAVE_DATA); info.Get(unix.IFLA_INFO_SLAVE_KIND).Text() == "bridge" {
		floods := on(port.Get(unix.IFLA_BRPORT_UNICAST_FLOOD)) && on(port.Get(unix.IFLA_BRPORT_MCAST_FLOOD)) &&
			on(port.Get(unix.IFLA_BRPORT_BCAST_FLOOD))
		l.Filtered = !floods || on(port.Get(unix.IFLA_BRPORT_MODE)) || on(port.Get(unix.IFLA_BRPORT_ISOLATED))
	}
}

// AddSwitchLink creates a bridge or a learning VXLAN device from the Kind, Name, Group, Master, VNI, Port and Local of
// l. The link is down, has neither ARP nor multicast, and needs [Conn.SetMTU].
func (c *Conn) AddSwitchLink(l SwitchLink) error {
	header := nlsys.IfInfomsg{IfInfomsg: unix.IfInfomsg{
		Flags: unix.IFF_NOARP, Change: unix.IFF_NOARP | unix.IFF_MULTICAST,
	}}
	attrs := append(linkAttrs(l.Name, silentMTU, RandomMAC()), intAttr(unix.IFLA_GROUP, int(l.Group)))
	if l.Kind == "bridge" {
		attrs = append(attrs, kindInfo(l.Kind, encodeSilentBridge))
	} else {
		attrs = append(attrs, intAttr(unix.IFLA_MASTER, l.Master), kindInfo(l.Kind, l.encodeVXLAN))
	}

	return c.write("add "+l.Kind+" link", l.Name, func() error {
		return c.raw.tell(unix.RTM_NEWLINK, unix.NLM_F_CREATE|unix.NLM_F_EXCL, header.Serialize(), attrs...)
	})
}

func (l SwitchLink) encodeVXLAN(data *nlsys.RtAttr) {
	VXLANChange{Local: l.Local}.encode(data)
	data.AddChild(intAttr(unix.IFLA_VXLAN_ID, l.VNI))
	data.AddChild(intAttr(unix.IFLA_VXLAN_LIMIT, maxLearned))
	data.AddRtAttr(unix.IFLA_VXLAN_PORT, binary.BigEndian.AppendUint16(nil, uint16(l.Port)))
	data.AddRtAttr(unix.IFLA_VXLAN_LEARNING, flag(true))
}

func encodeSilentBridge(data *nlsys.RtAttr) {
	data.AddChild(intAttr(unix.IFLA_BR_STP_STATE, 0))
	data.AddChild(intAttr(bridgeMaxLearned, maxLearned))
	data.AddRtAttr(unix.IFLA_BR_MCAST_SNOOPING, flag(false))
}

// SilenceBridge turns off STP and multicast snooping.
func (c *Conn) SilenceBridge(l netlink.Link) error {
	return c.changeInfo("turn off STP and snooping of bridge", l, "bridge", encodeSilentBridge)
}

// DelGroup deletes all links of a group. The kernel waits for its readers only once, instead of 20 ms for each link.
func (c *Conn) DelGroup(group uint32) error {
	return c.del("delete links", fmt.Sprint("of group ", group), func() error {
		return c.raw.tell(unix.RTM_DELLINK, 0, linkHeader(unix.AF_UNSPEC, 0), intAttr(unix.IFLA_GROUP, int(group)))
	})
}
