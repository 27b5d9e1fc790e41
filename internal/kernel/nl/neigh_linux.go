package nl

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Neighbors returns the neighbor entries of a link, or of all links when ifindex is
// 0, in one family or both (netlink.FAMILY_ALL); see [ErrPartial].
func (c *Conn) Neighbors(ifindex, family int) ([]netlink.Neigh, error) {
	if family == netlink.FAMILY_ALL {
		v4, err4 := c.Neighbors(ifindex, netlink.FAMILY_V4)
		v6, err6 := c.Neighbors(ifindex, netlink.FAMILY_V6)
		return append(v4, v6...), errors.Join(err4, err6)
	}

	return dump(c, "list", fmt.Sprintf("neighbors of link %d", ifindex), func() ([]netlink.Neigh, error) {
		return c.dumpNeighbors(ifindex, family)
	})
}

// FDB returns the forwarding entries of a bridge or VXLAN link, or of all links when
// ifindex is 0; see [ErrPartial]. During concurrent writes, the kernel may omit or
// repeat stable entries of this dump without reporting it: one dump proves presence,
// never absence.
func (c *Conn) FDB(ifindex int) ([]netlink.Neigh, error) {
	return dump(c, "list", fmt.Sprintf("forwarding entries of link %d", ifindex), func() ([]netlink.Neigh, error) {
		return c.dumpNeighbors(ifindex, unix.AF_BRIDGE)
	})
}

// BridgeFDB is [Conn.FDB] for a bridge and all its ports.
func (c *Conn) BridgeFDB(bridge int) ([]netlink.Neigh, error) {
	return dump(c, "list", fmt.Sprintf("forwarding entries of bridge %d", bridge), func() ([]netlink.Neigh, error) {
		return c.dumpNeighbors(0, unix.AF_BRIDGE, intAttr(netlink.NDA_MASTER, bridge))
	})
}

// dumpNeighbors builds the request itself: the kernel refuses the library's request
// under strict checking, without which it dumps all links.
func (c *Conn) dumpNeighbors(ifindex, family int, filters ...*nlsys.RtAttr) ([]netlink.Neigh, error) {
	if ifindex != 0 {
		filters = append(filters, intAttr(netlink.NDA_IFINDEX, ifindex))
	}
	header := netlink.Ndmsg{Family: uint8(family)}
	messages, err := c.raw.ask(unix.RTM_GETNEIGH, unix.NLM_F_DUMP, header.Serialize(), filters...)

	neighbors := make([]netlink.Neigh, 0, len(messages))
	for _, m := range messages {
		n, ok := parseNeighbor(m)
		if ok && n.Family == family && (ifindex == 0 || n.LinkIndex == ifindex) {
			neighbors = append(neighbors, n)
		}
	}
	return neighbors, err
}

// parseNeighbor decodes a struct ndmsg and its attributes. For a 16-byte link-layer
// address, the library's decoder would look up the link in the current namespace of the
// thread.
func parseNeighbor(m []byte) (netlink.Neigh, bool) {
	if len(m) < unix.SizeofNdMsg {
		return netlink.Neigh{}, false
	}

	n := netlink.Neigh{
		Family:    int(m[0]),
		LinkIndex: int32At(m, 4),
		State:     int(binary.NativeEndian.Uint16(m[8:])),
		Flags:     int(m[10]),
		Type:      int(m[11]),
	}

	attrs, err := nlsys.ParseRouteAttr(m[unix.SizeofNdMsg:])
	if err != nil {
		return netlink.Neigh{}, false
	}
	for _, a := range attrs {
		switch a.Attr.Type {
		case netlink.NDA_DST:
			n.IP = net.IP(a.Value)
		case netlink.NDA_LLADDR:
			n.HardwareAddr = net.HardwareAddr(a.Value)
		case netlink.NDA_VLAN:
			n.Vlan = int(binary.NativeEndian.Uint16(a.Value))
		case netlink.NDA_VNI:
			n.VNI = int(binary.NativeEndian.Uint32(a.Value))
		case netlink.NDA_MASTER:
			n.MasterIndex = int(binary.NativeEndian.Uint32(a.Value))
		}
	}
	return n, true
}

// SetNeighbor adds or replaces a neighbor entry; state 0 means permanent. Permanent
// entries do not count for the kernel's garbage collection thresholds.
func (c *Conn) SetNeighbor(n *netlink.Neigh) error {
	entry := *n
	if entry.State == 0 {
		entry.State = netlink.NUD_PERMANENT
	}
	return c.write("set neighbor", describeNeighbor(n), func() error { return c.plain.NeighSet(&entry) })
}

// DelNeighbor deletes a neighbor entry. An absent entry or link is not an error.
func (c *Conn) DelNeighbor(n *netlink.Neigh) error {
	return c.del("delete neighbor", describeNeighbor(n), func() error { return c.plain.NeighDel(n) })
}

// SetFDB adds a forwarding entry of a VXLAN device or a bridge, or replaces the destination of an
// entry with the same unicast MAC address; state 0 means permanent.
func (c *Conn) SetFDB(n *netlink.Neigh) error {
	entry := fdbEntry(n)
	return c.write("set forwarding entry", describeNeighbor(n), func() error { return c.plain.NeighSet(&entry) })
}

// AddFDB is [Conn.SetFDB], but fails with [ErrExists] if the MAC address has an entry.
func (c *Conn) AddFDB(n *netlink.Neigh) error {
	entry := fdbEntry(n)
	return c.write("add forwarding entry", describeNeighbor(n), func() error { return c.plain.NeighAdd(&entry) })
}

// DelFDB deletes a forwarding entry. An absent entry or link is not an error.
func (c *Conn) DelFDB(n *netlink.Neigh) error {
	entry := fdbEntry(n)
	return c.del("delete forwarding entry", describeNeighbor(n), func() error { return c.plain.NeighDel(&entry) })
}

func fdbEntry(n *netlink.Neigh) netlink.Neigh {
	entry := *n
	entry.Family = unix.AF_BRIDGE
	if entry.Flags == 0 {
		entry.Flags = netlink.NTF_SELF
	}
	if entry.State == 0 {
		entry.State = netlink.NUD_PERMANENT | netlink.NUD_NOARP
	}
	return entry
}

func describeNeighbor(n *netlink.Neigh) string {
	return fmt.Sprintf("%s %s dev #%d", n.HardwareAddr, n.IP, n.LinkIndex)
}
