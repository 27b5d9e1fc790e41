package nl

import (
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// AddLink creates a link, sets its index in l, and puts it under its master if l has one (a separate write).
// If the link exists, the error matches [ErrExists]. If a later step fails, the link is deleted again.
func (c *Conn) AddLink(l netlink.Link) error {
	attrs := l.Attrs()
	master := attrs.MasterIndex
	attrs.MasterIndex = 0
	err := c.write("add "+l.Type()+" link", attrs.Name, func() error {
		switch pair := l.(type) {
		case *netlink.Veth:
			return c.addVeth(pair)
		case Netkit:
			return c.addNetkit(pair)
		}
		return c.plain.LinkAdd(l)
	})
	attrs.MasterIndex = master
	if err != nil {
		return err
	}

	if err = c.learnIndex(attrs); err == nil && master != 0 {
		err = c.SetMaster(l, &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: master}})
	}
	if err != nil {
		_ = c.DelLink(l)
	}
	return err
}

// RandomMAC returns a locally administered unicast address. Give one to each new link: if the kernel picks the
// address, udev replaces it some time later, and neighbors that have learned the first one are cut off.
func RandomMAC() net.HardwareAddr {
	mac := make(net.HardwareAddr, 6)
	_, _ = rand.Read(mac)  // never fails
	mac[0] = mac[0]&^1 | 2 // clear the multicast bit, set the local bit
	return mac
}

// learnIndex ensures that the index of a new link is known. The library looks it up once, and leaves zero
// if that fails.
func (c *Conn) learnIndex(attrs *netlink.LinkAttrs) error {
	if attrs.Index != 0 {
		return nil
	}

	made, err := c.BriefLink(attrs.Name)
	if err != nil {
		return fmt.Errorf("find the link just added: %w", err)
	}
	attrs.Index = made.Attrs().Index
	return nil
}

// DelLink deletes a link. An absent link is not an error.
func (c *Conn) DelLink(l netlink.Link) error {
	err := c.onLink("delete link", l, func(l netlink.Link) error {
		return c.changeLink(unix.RTM_DELLINK, unix.AF_UNSPEC, l)
	})
	if absent(err) {
		return nil
	}
	return err
}

// BeginDelLink is [Conn.DelLink] that returns as soon as the link is gone. Call freed, also after an error: it waits
// until the kernel has freed the link, which takes some 30 ms more. Before Linux 6.2, BeginDelLink itself waits.
func (c *Conn) BeginDelLink(l netlink.Link) (freed func(), err error) {
	freed = func() {}
	err = c.onLink("delete link", l, func(l netlink.Link) (err error) {
		s := newSocket()
		if err := c.ns.Call(s.open); err != nil {
			s.Close()
			return err
		}

		req := nlsys.NewNetlinkRequest(unix.RTM_DELLINK, unix.NLM_F_ACK|unix.NLM_F_ECHO)
		req.AddData(&nlsys.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(l.Attrs().Index)}})
		freed, err = s.begin(req)
		return err
	})
	if absent(err) {
		return freed, nil
	}
	return freed, err
}

// VXLANChange has the values that [Conn.ChangeVXLAN] can change while the device works; zero values are not changed.
// The kernel refuses any other change of a VXLAN device.
type VXLANChange struct {
	Local       netip.Addr // source address of outgoing packets, of the same family as before
	Device      int        // index of the underlay link
	LearningOff bool
}

// ChangeVXLAN changes a VXLAN device in place; its entries, addresses and routes stay.
func (c *Conn) ChangeVXLAN(l netlink.Link, change VXLANChange) error {
	return c.changeInfo("change vxlan link", l, "vxlan", change.encode)
}

// changeInfo changes the attributes that are specific to the kind of a link.
func (c *Conn) changeInfo(op string, l netlink.Link, kind string, encode func(data *nlsys.RtAttr)) error {
	return c.onLink(op, l, func(l netlink.Link) error {
		return c.changeLink(unix.RTM_NEWLINK, unix.AF_UNSPEC, l, kindInfo(kind, encode))
	})
}

func kindInfo(kind string, encode func(data *nlsys.RtAttr)) *nlsys.RtAttr {
	info := nlsys.NewRtAttr(unix.IFLA_LINKINFO, nil)
	info.AddRtAttr(nlsys.IFLA_INFO_KIND, nlsys.NonZeroTerminated(kind))
	encode(info.AddRtAttr(nlsys.IFLA_INFO_DATA, nil))
	return info
}

// newLink sends the request that creates a link.
func (c *Conn) newLink(kind string, attrs []*nlsys.RtAttr, encode func(data *nlsys.RtAttr)) error {
	attrs = append(attrs, kindInfo(kind, encode))
	return c.raw.tell(unix.RTM_NEWLINK, unix.NLM_F_CREATE|unix.NLM_F_EXCL, linkHeader(unix.AF_UNSPEC, 0), attrs...)
}

// probe tests for kernel support by requesting a link with an impossible name and an invalid attribute. It returns
// [errors.ErrUnsupported] if the errno equals without, which is how a kernel that lacks the feature refuses.
func (c *Conn) probe(kind string, attr int, invalid []byte, without unix.Errno) error {
	return c.exchange(func() error {
		err := c.newLink(kind, linkAttrs("/", 0, nil), func(data *nlsys.RtAttr) { data.AddRtAttr(attr, invalid) })
		if errors.Is(err, without) {
			return errors.ErrUnsupported
		}
		return nil
	})
}

func (c *Conn) changeLink(kind uint16, family int, l netlink.Link, attrs ...*nlsys.RtAttr) error {
	return c.raw.tell(kind, 0, linkHeader(family, l.Attrs().Index), attrs...)
}

func (v VXLANChange) encode(data *nlsys.RtAttr) {
	switch {
	case v.Local.Is4():
		data.AddRtAttr(nlsys.IFLA_VXLAN_LOCAL, v.Local.AsSlice())
	case v.Local.Is6():
		data.AddRtAttr(nlsys.IFLA_VXLAN_LOCAL6, v.Local.AsSlice())
	}
	if v.Device != 0 {
		data.AddRtAttr(nlsys.IFLA_VXLAN_LINK, nlsys.Uint32Attr(uint32(v.Device)))
	}
	if v.LearningOff {
		data.AddRtAttr(nlsys.IFLA_VXLAN_LEARNING, []byte{0})
	}
}

// SetUp brings a link up.
func (c *Conn) SetUp(l netlink.Link) error {
	return c.switchLink("set up link", l, unix.IFF_UP)
}

// SetDown takes a link down.
func (c *Conn) SetDown(l netlink.Link) error {
	return c.switchLink("set down link", l, 0)
}

func (c *Conn) switchLink(op string, l netlink.Link, up uint32) error {
	return c.onLink(op, l, func(l netlink.Link) error {
		msg := nlsys.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(l.Attrs().Index), Flags: up, Change: unix.IFF_UP}}
		return c.raw.tell(unix.RTM_NEWLINK, 0, msg.Serialize())
	})
}

// setLink sets one attribute.
func (c *Conn) setLink(op string, l netlink.Link, attr *nlsys.RtAttr) error {
	return c.onLink(op, l, func(l netlink.Link) error { return c.changeLink(unix.RTM_SETLINK, unix.AF_UNSPEC, l, attr) })
}

// addrGenModeNone is IN6_ADDR_GEN_MODE_NONE of linux/if_link.h.
const addrGenModeNone = 1

// SetNoLinkLocal prevents IPv6 from creating a link-local address on a link (addrgenmode none), even if /proc/sys is
// read-only.
func (c *Conn) SetNoLinkLocal(l netlink.Link) error {
	families := nlsys.NewRtAttr(unix.IFLA_AF_SPEC, nil)
	families.AddRtAttr(unix.AF_INET6, nil).AddRtAttr(unix.IFLA_INET6_ADDR_GEN_MODE, []byte{addrGenModeNone})
	return c.setLink("disable link-local addresses on link", l, families)
}

// SetMTU sets the MTU in bytes.
func (c *Conn) SetMTU(l netlink.Link, mtu int) error {
	return c.setLink(fmt.Sprintf("set MTU %d on link", mtu), l, intAttr(unix.IFLA_MTU, mtu))
}

// SetMAC sets the hardware address.
func (c *Conn) SetMAC(l netlink.Link, mac net.HardwareAddr) error {
	return c.setLink(fmt.Sprintf("set MAC address %s on link", mac), l, nlsys.NewRtAttr(unix.IFLA_ADDRESS, mac))
}

// SetName renames a link. Kernels before 6.2 refuse this while the link is up.
func (c *Conn) SetName(l netlink.Link, name string) error {
	return c.onLink(fmt.Sprintf("set name %s on link", name), l, func(l netlink.Link) error {
		return c.plain.LinkSetName(l, name)
	})
}

// SetAlias sets the alias, a free text by which an owner can identify its links.
func (c *Conn) SetAlias(l netlink.Link, alias string) error {
	return c.setLink(fmt.Sprintf("set alias %q on link", alias), l, nlsys.NewRtAttr(unix.IFLA_IFALIAS, []byte(alias)))
}

// AddAltName gives a link an alternative name. It needs Linux 5.5.
func (c *Conn) AddAltName(l netlink.Link, name string) error {
	return c.onLink(fmt.Sprintf("add alternative name %s to link", name), l, func(l netlink.Link) error {
		return c.plain.LinkAddAltName(l, name)
	})
}

// DelAltName removes an alternative name from a link.
func (c *Conn) DelAltName(l netlink.Link, name string) error {
	return c.onLink(fmt.Sprintf("delete alternative name %s from link", name), l, func(l netlink.Link) error {
		return c.plain.LinkDelAltName(l, name)
	})
}

// SetMaster puts a link under a master: a bridge, bond or VRF.
func (c *Conn) SetMaster(l, master netlink.Link) error {
	const op = "set master of link"
	found, err := c.resolve(master)
	if err != nil {
		return &Error{Op: op, Object: describe(l), Err: err}
	}
	return c.setLink(op, l, intAttr(unix.IFLA_MASTER, found.Attrs().Index))
}

// SetNoMaster removes a link from its master; without a master it does nothing.
func (c *Conn) SetNoMaster(l netlink.Link) error {
	return c.onLink("unset master of link", l, c.plain.LinkSetNoMaster)
}

// SetARP enables or disables neighbor resolution, which is on by default.
func (c *Conn) SetARP(l netlink.Link, on bool) error {
	if on {
		return c.onLink("enable ARP on link", l, c.plain.LinkSetARPOn)
	}
	return c.onLink("disable ARP on link", l, c.plain.LinkSetARPOff)
}

// onLink sends one write request for an existing link.
func (c *Conn) onLink(op string, l netlink.Link, send func(netlink.Link) error) error {
	found, err := c.resolve(l)
	if err != nil {
		return &Error{Op: op, Object: describe(l), Err: err}
	}
	return c.write(op, describe(l), func() error { return send(found) })
}

func describe(l netlink.Link) string {
	if name := l.Attrs().Name; name != "" {
		return name
	}
	return fmt.Sprintf("with index %d", l.Attrs().Index)
}

// SetGroup puts a link into a group, which firewall rules can match.
func (c *Conn) SetGroup(l netlink.Link, group int) error {
	return c.setLink("set group of link", l, intAttr(unix.IFLA_GROUP, group))
}
