package nl

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math"
	"net/netip"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Addrs returns the addresses of a link, or of all links when link is nil, in one
// family (netlink.FAMILY_V4, FAMILY_V6) or both (FAMILY_ALL); see [ErrPartial].
func (c *Conn) Addrs(link netlink.Link, family int) ([]netlink.Addr, error) {
	object := "addresses"
	if link != nil {
		object += " of " + describe(link)
		found, err := c.resolve(link)
		if err != nil {
			return nil, &Error{Op: "list", Object: object, Err: err}
		}
		link = found
	}

	return dump(c, "list", object, func() ([]netlink.Addr, error) { return c.plain.AddrList(link, family) })
}

// LinkAddr is an address of a link.
type LinkAddr struct {
	Prefix netip.Prefix // of full length, if the address has a peer
	Scope  uint8        // RT_SCOPE_*
	Flags  uint8        // IFA_F_*, up to IFA_F_PERMANENT
}

// LinkAddrs returns the addresses of the link with the index in l; see [ErrPartial]. Unlike [Conn.Addrs], it lets the
// kernel select them, so that its cost does not depend on the number of links. The list is empty for an absent link.
func (c *Conn) LinkAddrs(l netlink.Link, family int) ([]LinkAddr, error) {
	return dump(c, "list", "addresses of "+describe(l), func() (addrs []LinkAddr, err error) {
		wanted := nlsys.NewIfAddrmsg(family)
		wanted.Index = uint32(l.Attrs().Index)
		answers, err := c.raw.ask(unix.RTM_GETADDR, unix.NLM_F_DUMP, wanted.Serialize())
		if errors.Is(err, unix.ENODEV) {
			return nil, nil
		}

		for _, answer := range answers {
			msg := nlsys.DeserializeIfAddrmsg(answer)
			attrs := nlmsg.Attrs(answer[unix.SizeofIfAddrmsg:])
			addr, _ := netip.AddrFromSlice(attrs.Get(unix.IFA_ADDRESS))
			prefix := netip.PrefixFrom(addr, int(msg.Prefixlen))
			if local, ok := netip.AddrFromSlice(attrs.Get(unix.IFA_LOCAL)); ok && local != addr {
				prefix = netip.PrefixFrom(local, local.BitLen())
			}
			if prefix.IsValid() && msg.Index == wanted.Index { // kernels before 4.20 do not filter the dump
				addrs = append(addrs, LinkAddr{Prefix: prefix, Scope: msg.Scope, Flags: msg.Flags})
			}
		}
		return addrs, err
	})
}

// AddAddr adds an address. If it exists, the error matches [ErrExists].
func (c *Conn) AddAddr(l netlink.Link, addr *netlink.Addr) error {
	return c.onLink("add address "+addr.IPNet.String()+" to link", l, func(l netlink.Link) error {
		return c.changeAddr(unix.RTM_NEWADDR, unix.NLM_F_CREATE|unix.NLM_F_EXCL, l, addr)
	})
}

// ReplaceAddr adds an address, or changes the flags and lifetimes of an existing
// address.
func (c *Conn) ReplaceAddr(l netlink.Link, addr *netlink.Addr) error {
	return c.onLink("set address "+addr.IPNet.String()+" on link", l, func(l netlink.Link) error {
		return c.changeAddr(unix.RTM_NEWADDR, unix.NLM_F_CREATE|unix.NLM_F_REPLACE, l, addr)
	})
}

// DelAddr removes an address. An absent address or link is not an error.
func (c *Conn) DelAddr(l netlink.Link, addr *netlink.Addr) error {
	err := c.onLink("delete address "+addr.IPNet.String()+" from link", l, func(l netlink.Link) error {
		return c.changeAddr(unix.RTM_DELADDR, 0, l, addr)
	})
	if absent(err) || errors.Is(err, unix.EADDRNOTAVAIL) {
		return nil
	}
	return err
}

// changeAddr builds the same request as the library, whose socket would cost each ADD a buffer of 64 KiB.
func (c *Conn) changeAddr(kind, flags uint16, l netlink.Link, addr *netlink.Addr) error {
	family := nlsys.GetIPFamily(addr.IP)
	peer := cmp.Or(addr.Peer, addr.IPNet)
	bits, _ := peer.Mask.Size()
	local, remote := addr.IP.To16(), peer.IP.To16()
	if family == unix.AF_INET {
		local, remote = addr.IP.To4(), peer.IP.To4()
	}

	header := nlsys.IfAddrmsg{IfAddrmsg: unix.IfAddrmsg{
		Family: uint8(family), Prefixlen: uint8(bits), Scope: uint8(addr.Scope), Index: uint32(l.Attrs().Index),
	}}
	attrs := []*nlsys.RtAttr{
		nlsys.NewRtAttr(unix.IFA_LOCAL, local), nlsys.NewRtAttr(unix.IFA_ADDRESS, remote),
		intAttr(unix.IFA_FLAGS, addr.Flags),
	}

	if family == unix.AF_INET {
		if broadcast := addr.Broadcast.To4(); broadcast != nil {
			attrs = append(attrs, nlsys.NewRtAttr(unix.IFA_BROADCAST, broadcast))
		} else if bits < 31 && local != nil { // a /31 has no broadcast address (RFC 3021)
			last := binary.BigEndian.Uint32(local) | math.MaxUint32>>bits
			attrs = append(attrs, nlsys.NewRtAttr(unix.IFA_BROADCAST, binary.BigEndian.AppendUint32(nil, last)))
		}
		if addr.Label != "" {
			attrs = append(attrs, nlsys.NewRtAttr(unix.IFA_LABEL, nlsys.ZeroTerminated(addr.Label)))
		}
	}

	if addr.ValidLft > 0 || addr.PreferedLft > 0 { // otherwise the address never expires
		//nolint:misspell // the name of the field
		times := nlsys.IfaCacheInfo{IfaCacheinfo: unix.IfaCacheinfo{
			Valid: uint32(addr.ValidLft), Prefered: uint32(addr.PreferedLft),
		}}
		attrs = append(attrs, nlsys.NewRtAttr(unix.IFA_CACHEINFO, times.Serialize()))
	}

	return c.raw.tell(kind, flags, header.Serialize(), attrs...)
}
