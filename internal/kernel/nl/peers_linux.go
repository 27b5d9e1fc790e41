package nl

import (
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

// PeerAddrs returns the addresses of global scope in the namespace with the other end of a pair, which [Conn.Link] or
// [Conn.LinkByIndex] has returned. It needs no access to a file of that namespace. The list is empty if both ends are
// in this namespace, or the other namespace has ended. Before Linux 4.20 the error matches [errors.ErrUnsupported].
func (c *Conn) PeerAddrs(end netlink.Link) ([]netip.Addr, error) {
	id := uint32(end.Attrs().NetNsID)
	return dump(c, "list", "addresses behind "+describe(end), func() (addrs []netip.Addr, _ error) {
		if id == math.MaxUint32 {
			return nil, nil
		}
		for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
			req := nlsys.NewNetlinkRequest(unix.RTM_GETADDR, unix.NLM_F_DUMP)
			req.AddData(nlsys.NewIfAddrmsg(family))
			req.AddData(nlsys.NewRtAttr(unix.IFA_TARGET_NETNSID, nlsys.Uint32Attr(id)))
			answers, err := c.raw.ask(req)
			if errors.Is(err, unix.EINVAL) { // the number has no namespace any more
				break
			}
			for _, answer := range answers {
				attrs := answer[unix.SizeofIfAddrmsg:]
				if nlmsg.Attrs(attrs).Get(unix.IFA_TARGET_NETNSID) == nil { // the answer is about this namespace
					return nil, errors.ErrUnsupported
				}
				addr, ok := netip.AddrFromSlice(nlmsg.Attrs(attrs).Get(unix.IFA_LOCAL))
				if !ok {
					addr, ok = netip.AddrFromSlice(nlmsg.Attrs(attrs).Get(unix.IFA_ADDRESS))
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
		req := nlsys.NewNetlinkRequest(unix.RTM_GETLINK, unix.NLM_F_DUMP)
		req.AddData(nlsys.NewIfInfomsg(unix.AF_UNSPEC))
		info := nlsys.NewRtAttr(unix.IFLA_LINKINFO, nil)
		info.AddRtAttr(unix.IFLA_INFO_KIND, nlsys.ZeroTerminated("bridge"))
		req.AddData(info)
		answers, err := c.raw.ask(req)
		for _, answer := range answers {
			// a kernel without bridges does not select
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
