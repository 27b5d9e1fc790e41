package nl

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"runtime"
	"slices"
	"unsafe"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// noNetNSID is the NetNsID (-1, as a uint32) of a link that has no peer in another namespace.
const noNetNSID = math.MaxUint32

// PeerAddrs returns the IPs of the container behind a veth or netkit interface: all addresses of global scope in the
// peer's network namespace. end must come from [Conn.Link] or [Conn.LinkByIndex].
//
// It needs no access to a file of that namespace. The list is empty if both ends are in this namespace, or the other
// namespace is gone. Before Linux 4.20 the error matches [errors.ErrUnsupported].
func (c *Conn) PeerAddrs(end netlink.Link) ([]netip.Addr, error) {
	return c.addrsByID(uint32(end.Attrs().NetNsID), "addresses behind "+describe(end))
}

// addrsByID returns the addresses of global scope in the namespace that has an ID in this one.
func (c *Conn) addrsByID(id uint32, object string) ([]netip.Addr, error) {
	return dump(c, "list", object, func() (addrs []netip.Addr, _ error) {
		if id == noNetNSID {
			return nil, nil
		}

		for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
			header := nlsys.NewIfAddrmsg(family).Serialize()
			answers, err := c.raw.ask(unix.RTM_GETADDR, unix.NLM_F_DUMP, header, intAttr(unix.IFA_TARGET_NETNSID, int(id)))
			if errors.Is(err, unix.EINVAL) { // the namespace with this ID is gone
				break
			}

			for _, answer := range answers {
				attrs := nlmsg.Attrs(answer[unix.SizeofIfAddrmsg:])
				if attrs.Get(unix.IFA_TARGET_NETNSID) == nil { // an old kernel ignored the ID and listed our own addresses
					return nil, errors.ErrUnsupported
				}

				addr, ok := netip.AddrFromSlice(attrs.Get(unix.IFA_LOCAL))
				if !ok {
					addr, ok = netip.AddrFromSlice(attrs.Get(unix.IFA_ADDRESS))
				}
				if ok && nlsys.DeserializeIfAddrmsg(answer).Scope == unix.RT_SCOPE_UNIVERSE {
					addrs = append(addrs, addr)
				}
			}
			if err != nil {
				return addrs, err
			}
		}
		return addrs, nil
	})
}

// Bridges returns the bridges, in the form of [Conn.BriefLink]; see [ErrPartial]. The kernel selects them.
func (c *Conn) Bridges() ([]netlink.Link, error) {
	return dump(c, "list", "bridges", func() (bridges []netlink.Link, _ error) {
		info := nlsys.NewRtAttr(unix.IFLA_LINKINFO, nil)
		info.AddRtAttr(unix.IFLA_INFO_KIND, nlsys.ZeroTerminated("bridge"))
		answers, err := c.raw.ask(unix.RTM_GETLINK, unix.NLM_F_DUMP, linkHeader(unix.AF_UNSPEC, 0), info)

		for _, answer := range answers {
			// A kernel without bridge support ignores the filter.
			if link, err := briefLink(answer); err == nil && link.Type() == "bridge" {
				bridges = append(bridges, link)
			}
		}
		return bridges, err
	})
}

// PortIndexes returns the indexes of the ports of a bridge, which must be a bridge: other drivers give the
// request another meaning. It is the old ioctl of brctl(8), which takes microseconds where a dump of the ports
// takes milliseconds.
func (c *Conn) PortIndexes(bridge string) ([]int, error) {
	const getPortList, maxPorts = 7, 1024 // BRCTL_GET_PORT_LIST, BR_MAX_PORTS
	var pinner runtime.Pinner             // the kernel follows two pointers
	defer pinner.Unpin()

	byNumber := new([maxPorts]int32)
	pinner.Pin(byNumber)
	args := &[4]uintptr{getPortList, uintptr(unsafe.Pointer(byNumber)), maxPorts}
	request := struct { // struct ifreq
		name [unix.IFNAMSIZ]byte
		args *[4]uintptr
		_    [24]byte
	}{args: args}
	pinner.Pin(args)
	copy(request.name[:unix.IFNAMSIZ-1], bridge)

	err := c.exchange(func() error {
		c.raw.mu.Lock()
		defer c.raw.mu.Unlock()
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(c.raw.sock.FD), unix.SIOCDEVPRIVATE,
			uintptr(unsafe.Pointer(&request))); errno != 0 {
			return errno
		}
		return nil
	})
	if err != nil {
		return nil, &Error{Op: "list", Object: fmt.Sprintf("ports of %q", bridge), Err: err}
	}

	indexes := make([]int, maxPorts)
	for i, index := range byNumber {
		indexes[i] = int(index)
	}
	return slices.DeleteFunc(indexes, func(index int) bool { return index == 0 }), nil
}

// FarEnds is [View.FarEnds] without a snapshot.
func (c *Conn) FarEnds(bridge string) ([]FarEnd, error) { return (*View)(nil).FarEnds(c, bridge, nil) }

// FarEnds describes the ports of a bridge, which need not exist, and the veth or netkit pairs without a master that
// lead to other namespaces. Each pair costs up to three requests, unless known has an earlier answer for its index.
// See [ErrPartial].
func (v *View) FarEnds(c *Conn, bridge string, known map[int]FarEnd) (ends []FarEnd, _ error) {
	links, err := v.Links(c)
	if err != nil {
		return nil, err
	}

	master := -1 // matches no link; 0 would match those without a master
	if i := slices.IndexFunc(links, func(l netlink.Link) bool { return l.Attrs().Name == bridge }); i >= 0 {
		master = links[i].Attrs().Index
	}

	for _, l := range links {
		attrs := l.Attrs()
		end := FarEnd{Name: attrs.Name, Index: attrs.Index, Port: attrs.MasterIndex == master, Opaque: true}
		paired := (l.Type() == "veth" || l.Type() == "netkit") && uint32(attrs.NetNsID) != noNetNSID
		standalonePair := paired && attrs.MasterIndex == 0
		last, isKnown := known[end.Index]

		switch {
		case !end.Port && !standalonePair:
			continue
		case !paired:
		case isKnown && last.Port == end.Port:
			end.Opaque = last.Opaque
			end.Addrs, end.MAC = last.Addrs, last.MAC
		default:
			if err := c.readFarEnd(l, &end); err != nil {
				return nil, err
			}
		}
		ends = append(ends, end)
	}
	return ends, nil
}

// readFarEnd fills in the IPs behind l and, for a bridge port, the peer's MAC address. It fails only with [ErrPartial].
// If the IPs are unreadable for another reason, it sets end.Opaque.
func (c *Conn) readFarEnd(l netlink.Link, end *FarEnd) error {
	addrs, err := c.PeerAddrs(l)
	if errors.Is(err, ErrPartial) {
		return err
	}
	end.Addrs, end.Opaque = addrs, err != nil
	if !end.Port {
		return nil
	}

	answer, err := c.getLink(l.Attrs().ParentIndex, intAttr(unix.IFLA_TARGET_NETNSID, l.Attrs().NetNsID))
	if err == nil { // the pair may have ended
		end.MAC = bytes.Clone(nlmsg.Attrs(answer[unix.SizeofIfInfomsg:]).Get(unix.IFLA_ADDRESS))
	}
	return nil
}
