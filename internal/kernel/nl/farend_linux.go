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

// FarEnds is [View.FarEnds] without a snapshot.
func (c *Conn) FarEnds(bridge string) ([]FarEnd, error) { return (*View)(nil).FarEnds(c, bridge, nil) }

// FarEnds describes the ports of a bridge, which need not exist, and the pairs without a master that lead to other
// namespaces. Each pair costs up to three requests, unless known has an earlier answer for its index. See [ErrPartial].
func (v *View) FarEnds(c *Conn, bridge string, known map[int]FarEnd) (ends []FarEnd, _ error) {
	links, err := v.Links(c)
	if err != nil {
		return nil, err
	}
	master := -1
	if i := slices.IndexFunc(links, func(l netlink.Link) bool { return l.Attrs().Name == bridge }); i >= 0 {
		master = links[i].Attrs().Index
	}
	for _, l := range links {
		attrs := l.Attrs()
		end := FarEnd{Name: attrs.Name, Index: attrs.Index, Port: attrs.MasterIndex == master, Opaque: true}
		paired := (l.Type() == "veth" || l.Type() == "netkit") && uint32(attrs.NetNsID) != math.MaxUint32
		last, isKnown := known[end.Index]
		switch {
		case !end.Port && (!paired || attrs.MasterIndex != 0):
			continue
		case !paired:
		case isKnown && last.Port == end.Port:
			end.Opaque, end.Addrs, end.MAC = last.Opaque, last.Addrs, last.MAC
		default:
			if err := c.readFarEnd(l, &end); err != nil {
				return nil, err
			}
		}
		ends = append(ends, end)
	}
	return ends, nil
}

func (c *Conn) readFarEnd(l netlink.Link, end *FarEnd) error {
	addrs, err := c.PeerAddrs(l)
	if errors.Is(err, ErrPartial) {
		return err
	}
	end.Addrs, end.Opaque = addrs, err != nil
	if !end.Port {
		return nil
	}
	namespace := nlsys.NewRtAttr(unix.IFLA_TARGET_NETNSID, nlsys.Uint32Attr(uint32(l.Attrs().NetNsID)))
	answers, _ := c.getLink(l.Attrs().ParentIndex, namespace)
	for _, answer := range answers { // none if the pair has ended
		end.MAC = bytes.Clone(nlmsg.Attrs(answer[unix.SizeofIfInfomsg:]).Get(unix.IFLA_ADDRESS))
	}
	return nil
}
