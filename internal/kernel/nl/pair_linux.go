package nl

import (
	"bytes"
	"errors"
	"math"
	"net"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Netkit describes a netkit pair in L2 mode for [Conn.AddLink], with the fields of a veth pair.
// Both ends pass all packets until they have programs. The library's type does not accept MAC addresses.
type Netkit struct{ *netlink.Veth }

// Type implements [netlink.Link].
func (Netkit) Type() string { return "netkit" }

// ProbeNetkit returns [errors.ErrUnsupported] if the kernel cannot create netkit pairs. It does not change anything.
func (c *Conn) ProbeNetkit() error {
	return c.probe("netkit", nlsys.IFLA_NETKIT_MODE, nlsys.Uint32Attr(math.MaxUint32), unix.EOPNOTSUPP)
}

// ProbeWireGuard returns [errors.ErrUnsupported] if the kernel cannot create WireGuard devices. It does not change
// anything.
func (c *Conn) ProbeWireGuard() error { return c.probe("wireguard", 0, nil, unix.EOPNOTSUPP) }

// ProbeKind returns [errors.ErrUnsupported] if the kernel cannot create links of a kind. It creates none, but the
// kernel may load the kind's module.
func (c *Conn) ProbeKind(kind string) error {
	return c.exchange(func() error {
		// The kernel looks for the driver before it rejects the MAC address or the name. The name alone would not do:
		// veth registers the peer first, and everyone would see it come and go.
		err := c.newLink(kind, linkAttrs("/", 0, []byte{1}), func(*nlsys.RtAttr) {})
		if errors.Is(err, unix.EINVAL) {
			return nil
		}
		return err
	})
}

// addVeth builds the request itself: the way to omit the queue length of the peer depends on the version
// of the library.
func (c *Conn) addVeth(v *netlink.Veth) error {
	return c.newLink(v.Type(), linkAttrs(v.Name, v.MTU, v.HardwareAddr), func(data *nlsys.RtAttr) {
		encodePeer(data.AddRtAttr(nlsys.VETH_INFO_PEER, nil), v)
	})
}

func (c *Conn) addNetkit(k Netkit) error {
	return c.newLink(k.Type(), linkAttrs(k.Name, k.MTU, k.HardwareAddr), func(data *nlsys.RtAttr) {
		data.AddRtAttr(nlsys.IFLA_NETKIT_MODE, nlsys.Uint32Attr(uint32(netlink.NETKIT_MODE_L2)))
		encodePeer(data.AddRtAttr(nlsys.IFLA_NETKIT_PEER_INFO, nil), k.Veth)
	})
}

func encodePeer(peer *nlsys.RtAttr, v *netlink.Veth) {
	nlsys.NewIfInfomsgChild(peer, unix.AF_UNSPEC)
	for _, attr := range linkAttrs(v.PeerName, v.MTU, v.PeerHardwareAddr) {
		peer.AddChild(attr)
	}
	if ns, ok := v.PeerNamespace.(netlink.NsFd); ok {
		peer.AddRtAttr(unix.IFLA_NET_NS_FD, nlsys.Uint32Attr(uint32(ns)))
	}
}

func linkAttrs(name string, mtu int, mac net.HardwareAddr) []*nlsys.RtAttr {
	attrs := []*nlsys.RtAttr{nlsys.NewRtAttr(unix.IFLA_IFNAME, nlsys.ZeroTerminated(name))}
	if mtu > 0 {
		attrs = append(attrs, intAttr(unix.IFLA_MTU, mtu))
	}
	if mac != nil {
		attrs = append(attrs, nlsys.NewRtAttr(unix.IFLA_ADDRESS, mac))
	}
	return attrs
}

// Orphaned reports whether the network namespace with the other end of a pair has
// ended, so that the kernel is about to delete the pair. That may take seconds.
func (c *Conn) Orphaned(end netlink.Link) (bool, error) {
	found, err := c.LinkByIndex(end.Attrs().Index)
	if err != nil {
		return false, err
	}

	const none = -1
	switch id := found.Attrs().NetNsID; {
	case uint32(id) == math.MaxUint32 && id != none: // the peer's namespace no longer has an ID
		return true, nil
	case id == none: // both ends are in this namespace
		return false, nil
	default:
		_, err = c.getLink(found.Attrs().ParentIndex, intAttr(unix.IFLA_TARGET_NETNSID, id))
		return errors.Is(err, unix.EINVAL), nil
	}
}

// HadCarrier reports whether a link has had a carrier since its creation.
func (c *Conn) HadCarrier(l netlink.Link) (bool, error) {
	attrs, err := c.attrsOf("get link", l)
	never := bytes.Equal(attrs.Get(unix.IFLA_CARRIER_UP_COUNT), make([]byte, 4)) // a kernel before 4.16 lacks the count
	return err == nil && !never, err
}

// NamespaceID returns the ID (nsid) by which this namespace's links refer to another namespace, or -1 if it has none.
func (c *Conn) NamespaceID(other *netns.NS) (id int, err error) {
	id = -1
	err = c.exchange(func() error {
		return other.WithFd(func(fd int) (err error) {
			id, err = c.plain.GetNetNsIdByFd(fd)
			return err
		})
	})
	return id, err
}
