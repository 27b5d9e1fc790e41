package nl

import (
	"bytes"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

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

// SetGroup puts a link into a group, which firewall rules can match.
func (c *Conn) SetGroup(l netlink.Link, group int) error {
	return c.setLink("set group of link", l, intAttr(unix.IFLA_GROUP, group))
}

// AddFDB is [Conn.SetFDB], but fails with [ErrExists] if the MAC address has an entry.
func (c *Conn) AddFDB(n *netlink.Neigh) error {
	entry := fdbEntry(n)
	return c.write("add forwarding entry", describeNeighbor(n), func() error { return c.plain.NeighAdd(&entry) })
}
