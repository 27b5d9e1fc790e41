package nl

import (
	"bytes"
	"errors"
	"math"
	"slices"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// FarEnds describes the ports of a bridge, which need not exist, and the pairs without a master that lead to other
// namespaces. See [ErrPartial].
func (c *Conn) FarEnds(bridge string) (ends []FarEnd, _ error) {
	links, err := c.Links()
	if err != nil {
		return nil, err
	}
	master := -1
	if i := slices.IndexFunc(links, func(l netlink.Link) bool { return l.Attrs().Name == bridge }); i >= 0 {
		master = links[i].Attrs().Index
	}
	for _, l := range links {
		attrs := l.Attrs()
		port := attrs.MasterIndex == master
		if !port && (!LeadsAway(l) || attrs.MasterIndex != 0) {
			continue
		}
		end, err := c.FarEnd(l, port)
		if err != nil {
			return nil, err
		}
		ends = append(ends, end)
	}
	return ends, nil
}

// LeadsAway reports whether a link is the end of a pair whose other end is in another namespace.
func LeadsAway(l netlink.Link) bool {
	return (l.Type() == "veth" || l.Type() == "netkit") && uint32(l.Attrs().NetNsID) != math.MaxUint32
}

// FarEnd describes one link, which may be a port of the bridge. See [ErrPartial].
func (c *Conn) FarEnd(l netlink.Link, port bool) (FarEnd, error) {
	attrs := l.Attrs()
	if !LeadsAway(l) {
		return FarEnd{Name: attrs.Name, Port: port, Opaque: true}, nil
	}
	addrs, err := c.PeerAddrs(l)
	if errors.Is(err, ErrPartial) {
		return FarEnd{}, err
	}
	end := FarEnd{Name: attrs.Name, Port: port, Opaque: err != nil, Addrs: addrs}
	if port {
		answers, _ := c.getLink(attrs.ParentIndex,
			nlsys.NewRtAttr(unix.IFLA_TARGET_NETNSID, nlsys.Uint32Attr(uint32(attrs.NetNsID))))
		for _, answer := range answers { // none if the pair has ended
			end.MAC = bytes.Clone(nlmsg.Attrs(answer[unix.SizeofIfInfomsg:]).Get(unix.IFLA_ADDRESS))
		}
	}
	return end, nil
}
