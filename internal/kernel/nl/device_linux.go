package nl

import (
	"errors"
	"net"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Device is a macvlan, ipvlan, vlan or a link without attributes of its kind.
type Device struct {
	Kind, Name string
	MTU        int              // bytes; 0: the default
	MAC        net.HardwareAddr // nil: the default
	Parent     int              // index; 0: none
	Mode       string           // of a macvlan or ipvlan, as in ip-link(8); empty: bridge or l2
	VLAN       int
}

// AddDevice creates a link in a namespace; its parent is in the namespace of c. The library would look for the
// new link in the wrong namespace.
func (c *Conn) AddDevice(d Device, in *netns.NS) error {
	return c.write("add "+d.Kind+" link", d.Name, func() error {
		return in.WithFd(func(fd int) error {
			attrs := append(linkAttrs(d.Name, d.MTU, d.MAC), intAttr(unix.IFLA_NET_NS_FD, fd))
			if d.Parent != 0 {
				attrs = append(attrs, intAttr(unix.IFLA_LINK, d.Parent))
			}
			return c.newLink(d.Kind, attrs, d.encode)
		})
	})
}

func (d Device) encode(data *nlsys.RtAttr) {
	switch d.Kind {
	case "macvlan":
		modes := map[string]uint32{"": nlsys.MACVLAN_MODE_BRIDGE, "bridge": nlsys.MACVLAN_MODE_BRIDGE,
			"private": nlsys.MACVLAN_MODE_PRIVATE, "vepa": nlsys.MACVLAN_MODE_VEPA, "passthru": nlsys.MACVLAN_MODE_PASSTHRU}
		data.AddRtAttr(nlsys.IFLA_MACVLAN_MODE, nlsys.Uint32Attr(modes[d.Mode]))
	case "ipvlan":
		modes := map[string]netlink.IPVlanMode{"l3": netlink.IPVLAN_MODE_L3, "l3s": netlink.IPVLAN_MODE_L3S}
		data.AddRtAttr(nlsys.IFLA_IPVLAN_MODE, nlsys.Uint16Attr(uint16(modes[d.Mode])))
	case "vlan":
		data.AddRtAttr(nlsys.IFLA_VLAN_ID, nlsys.Uint16Attr(uint16(d.VLAN)))
	}
}

// MoveLink moves a link to a namespace and renames it, in one request. It gets the index, unless that is 0 or in
// use, or the kernel is older than 5.13.
func (c *Conn) MoveLink(l netlink.Link, to *netns.NS, name string, index int) error {
	return c.onLink("move link", l, func(l netlink.Link) error {
		return to.WithFd(func(fd int) error {
			target := intAttr(unix.IFLA_NET_NS_FD, fd)
			named := nlsys.NewRtAttr(unix.IFLA_IFNAME, nlsys.ZeroTerminated(name))

			if index != 0 {
				numbered := intAttr(unix.IFLA_NEW_IFINDEX, index)
				if err := c.changeLink(unix.RTM_SETLINK, unix.AF_UNSPEC, l, target, named, numbered); !errors.Is(err, unix.EBUSY) {
					return err
				}
			}
			return c.changeLink(unix.RTM_SETLINK, unix.AF_UNSPEC, l, target, named)
		})
	})
}
