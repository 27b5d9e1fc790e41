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
		end := FarEnd{Name: attrs.Name, Port: attrs.MasterIndex == master, Opaque: true}
		paired := (l.Type() == "veth" || l.Type() == "netkit") && uint32(attrs.NetNsID) != math.MaxUint32
		if !end.Port && (!paired || attrs.MasterIndex != 0) {
			continue
		}
		if paired {
			if end.Addrs, err = c.PeerAddrs(l); errors.Is(err, ErrPartial) {
				return nil, err
			}
			end.Opaque = err != nil
		}
		if paired && end.Port {
			answers, _ := c.getLink(attrs.ParentIndex,
				nlsys.NewRtAttr(unix.IFLA_TARGET_NETNSID, nlsys.Uint32Attr(uint32(attrs.NetNsID))))
			for _, answer := range answers { // none if the pair has ended
				end.MAC = bytes.Clone(nlmsg.Attrs(answer[unix.SizeofIfInfomsg:]).Get(unix.IFLA_ADDRESS))
			}
		}
		ends = append(ends, end)
	}
	return ends, nil
}
