package cnitest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// stateReader reads the objects that the netlink library omits, or decodes only for some kinds. It runs on a thread
// inside the namespace.
type stateReader struct {
	route *nlmsg.Socket
	names map[uint32]string // of the links, by index
	lines State
}

// linkSysctls returns the sysctls of a link by path.
func (n *Namespace) linkSysctls(name string) (map[string]string, error) {
	settings := map[string]string{}
	return settings, n.Do(func() error {
		paths, err := filepath.Glob("/proc/sys/net/ipv[46]/conf/" + name + "/*")
		for _, path := range paths {
			if value, err := os.ReadFile(path); err == nil { // some cannot be read
				settings[path] = strings.TrimSpace(string(value))
			}
		}
		return err
	})
}

// attachedState returns traffic control, eBPF programs, alternative names, next hops, proxy entries, IPsec and ipsets.
func (n *Namespace) attachedState() (State, error) {
	s := &stateReader{route: nlmsg.NewSocket(), names: map[uint32]string{}}
	defer s.route.Close()
	err := n.Do(func() error {
		if err := s.route.Open(unix.NETLINK_ROUTE); err != nil {
			return err
		}
		if err := s.links(); err != nil {
			return err
		}

		s.namespacePrograms(n.ns.Fd())
		return errors.Join(s.qdiscs(), s.nextHops(), s.proxies(), s.ipsec(), s.ipsets())
	})
	return s.lines, err
}

func (s *stateReader) add(w ...string) { s.lines = append(s.lines, words(w).String()) }

// dumpObjects runs a netlink dump, and returns the answers that have at least size bytes. It retries if the objects
// change during the dump. If the kernel does not support the kind, the list is empty.
func dumpObjects(socket *nlmsg.Socket, kind uint16, request []byte, size int) (all [][]byte, err error) {
	for range 4 {
		all = nil
		err = socket.Ask(kind, unix.NLM_F_DUMP, request, func(answer []byte) {
			if len(answer) >= size {
				all = append(all, slices.Clone(answer))
			}
		})
		if !errors.Is(err, nlmsg.ErrChanged) {
			break
		}
	}

	if err == nil || errors.Is(err, errors.ErrUnsupported) {
		return all, nil
	}
	return nil, fmt.Errorf("list objects with netlink message %d: %w", kind, err)
}

// uint32At returns the native-endian uint32 at an offset, or 0 if b is too short.
func uint32At(b []byte, offset int) uint32 {
	if len(b) < offset+4 {
		return 0
	}
	return binary.NativeEndian.Uint32(b[offset:])
}

// links records the alternative names and BPF programs of all links, and fills s.names for the other readers.
func (s *stateReader) links() error {
	const skipStats = 1 << 3 // RTEXT_FILTER_SKIP_STATS
	request := nlmsg.Put(make([]byte, unix.SizeofIfInfomsg), unix.IFLA_EXT_MASK,
		binary.NativeEndian.AppendUint32(nil, skipStats))
	links, err := dumpObjects(s.route, unix.RTM_GETLINK, request, unix.SizeofIfInfomsg)
	for _, link := range links {
		index := uint32At(link, 4) // ifinfomsg.ifi_index
		attrs := nlmsg.Attrs(link[unix.SizeofIfInfomsg:])
		s.names[index] = attrs.Get(unix.IFLA_IFNAME).Text()
		for _, name := range attrs.Get(unix.IFLA_PROP_LIST).All() {
			s.add("altname", name.Text(), "dev", s.names[index])
		}
		s.linkPrograms(index, attrs)
	}
	return err
}

// These are constants of linux/rtnetlink.h, linux/pkt_sched.h and linux/pkt_cls.h.
const (
	tcHeader                 = 20 // struct tcmsg
	tcKind, tcOptions        = 1, 2
	tcChain                  = 11
	tcRoot, tcClsact         = 0xffffffff, 0xfffffff1
	tcIngress, tcEgress      = 0xfffffff2, 0xfffffff3
	tcFirstAuto, tcLastMajor = 0x8000, 0xffff
	tcBPFName, tcBPFTag      = 7, 10
)

// tcObject is a queueing discipline, a class or a filter.
type tcObject struct {
	link, handle, parent, info uint32
	kind                       string
	attrs                      nlmsg.Attrs
}

func (s *stateReader) tc(kind uint16, link, parent uint32) (objects []tcObject, err error) {
	request := make([]byte, tcHeader)
	binary.NativeEndian.PutUint32(request[4:], link)
	binary.NativeEndian.PutUint32(request[12:], parent)

	answers, err := dumpObjects(s.route, kind, request, tcHeader)
	for _, b := range answers {
		attrs := nlmsg.Attrs(b[tcHeader:])
		objects = append(objects, tcObject{
			link: uint32At(b, 4), handle: uint32At(b, 8), parent: uint32At(b, 12), info: uint32At(b, 16),
			kind: attrs.Get(tcKind).Text(), attrs: attrs,
		})
	}
	return objects, err
}

// qdiscs adds the queueing disciplines with their classes and filters. Those without a handle are the kernel's
// defaults, which come and go with the state of a link.
func (s *stateReader) qdiscs() error {
	qdiscs, err := s.tc(unix.RTM_GETQDISC, 0, 0)
	for _, q := range qdiscs {
		if q.handle == 0 {
			continue
		}

		s.add(s.describeTC("qdisc", q)...)
		parents, e := s.classes(q)
		err = errors.Join(err, e)
		for _, parent := range parents {
			err = errors.Join(err, s.filters(q.link, parent))
		}
	}
	return err
}

// classes adds the classes of a queueing discipline, and returns the handles that can have filters. Only some kinds
// have classes that a program creates; the classes of the others are fixed, or are the current flows.
func (s *stateReader) classes(q tcObject) (parents []uint32, err error) {
	switch q.kind {
	case "clsact":
		return []uint32{tcIngress, tcEgress}, nil
	case "ingress":
		return []uint32{tcIngress}, nil
	case "htb", "hfsc", "drr", "qfq", "cbq":
		classes, err := s.tc(unix.RTM_GETTCLASS, q.link, q.handle)
		for _, class := range classes {
			if class.handle>>16 == q.handle>>16 && class.handle != q.handle {
				s.add(s.describeTC("class", class)...)
				parents = append(parents, class.handle)
			}
		}
		return append(parents, q.handle), err
	}
	return []uint32{q.handle}, nil
}

// describeTC describes a qdisc or a class. Its options other than the rate are omitted, because some contain counters.
func (s *stateReader) describeTC(what string, o tcObject) words {
	w := words{what, o.kind, handleText(o.handle), "dev", s.names[o.link]}
	if o.parent != tcClsact {
		w.add("parent", handleText(o.parent))
	}

	const parameters, rateOffset = 1, 8 // TCA_TBF_PARMS and TCA_HTB_PARMS begin with a struct tc_ratespec
	// 4 and 6 are TCA_TBF_RATE64 and TCA_HTB_RATE64.
	if rate64, ok := map[string]uint16{"qdisc tbf": 4, "class htb": 6}[what+" "+o.kind]; ok {
		rate := uint64(uint32At(o.attrs.Get(tcOptions, parameters), rateOffset))
		if b := o.attrs.Get(tcOptions, rate64); len(b) == 8 {
			rate = binary.NativeEndian.Uint64(b)
		}
		w.add("rate", fmt.Sprintf("%dbit", 8*rate))
	}
	return w
}

// filters records the tc filters under one parent handle of a link.
func (s *stateReader) filters(link, parent uint32) error {
	filters, err := s.tc(unix.RTM_GETTFILTER, link, parent)
	for _, f := range filters {
		if f.handle == 0 { // the header entry of a priority, not a filter
			continue
		}

		// tcm_info holds the priority in its upper half, and the protocol, in network byte order, in its lower half.
		protocol := binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, uint16(f.info)))
		w := words{"filter", f.kind, "dev", s.names[link], "parent", handleText(parent)}
		w.number("chain", int(uint32At(f.attrs.Get(tcChain), 0)), 0)
		w.add("priority", fmt.Sprint(f.info>>16))
		w.add("protocol", fmt.Sprintf("%#04x", protocol))
		w.add("id", fmt.Sprintf("%#x", f.handle))
		if f.kind == "bpf" {
			w.add("name", f.attrs.Get(tcOptions, tcBPFName).Text())
			w.add("tag", fmt.Sprintf("%x", []byte(f.attrs.Get(tcOptions, tcBPFTag))))
		}
		s.add(w...)
	}
	return err
}

// handleText formats a handle as tc(8) does. A major number that the kernel chose depends on other namespaces, so it
// is shown as "auto".
func handleText(handle uint32) string {
	if name, ok := map[uint32]string{tcRoot: "root", tcIngress: "ingress", tcEgress: "egress"}[handle]; ok {
		return name
	}

	text := fmt.Sprintf("%x:", handle>>16)
	if handle>>16 > tcFirstAuto && handle>>16 < tcLastMajor {
		text = "auto:"
	}
	if minor := handle & 0xffff; minor != 0 {
		text += fmt.Sprintf("%x", minor)
	}
	return text
}

func (s *stateReader) nextHops() error {
	const header = 8 // struct nhmsg
	hops, err := dumpObjects(s.route, unix.RTM_GETNEXTHOP, make([]byte, header), header)
	for _, hop := range hops {
		attrs := nlmsg.Attrs(hop[header:])
		w := words{"nexthop", fmt.Sprint(uint32At(attrs.Get(unix.NHA_ID), 0))}
		w.add("via", ipText(net.IP(attrs.Get(unix.NHA_GATEWAY))))
		w.add("dev", s.names[uint32At(attrs.Get(unix.NHA_OIF), 0)])
		for member := range slices.Chunk(attrs.Get(unix.NHA_GROUP), 8) { // struct nexthop_grp
			w.add("member", fmt.Sprint(uint32At(member, 0)))
		}
		s.add(w...)
	}
	return err
}

// proxies adds the addresses for which the namespace answers ARP and neighbor solicitations.
func (s *stateReader) proxies() error {
	request := make([]byte, unix.SizeofNdMsg)
	request[stateOffset+2] = unix.NTF_PROXY // the flags follow the state

	entries, err := dumpObjects(s.route, unix.RTM_GETNEIGH, request, unix.SizeofNdMsg)
	for _, entry := range entries {
		if entry[0] == unix.AF_INET || entry[0] == unix.AF_INET6 {
			w := words{"proxy", ipText(net.IP(nlmsg.Attrs(entry[unix.SizeofNdMsg:]).Get(unix.NDA_DST)))}
			w.add("dev", s.names[uint32At(entry, 4)])
			s.add(w...)
		}
	}
	return err
}

// ipsec adds the policies and the security associations, without their keys (linux/xfrm.h).
func (s *stateReader) ipsec() error {
	const getState, stateSize, getPolicy, policySize = 0x12, 224, 0x15, 168
	socket := nlmsg.NewSocket()
	defer socket.Close()
	if err := socket.Open(unix.NETLINK_XFRM); err != nil {
		return unlessAbsent(err)
	}

	address := func(b []byte, family []byte) string {
		if binary.NativeEndian.Uint16(family) == unix.AF_INET {
			return net.IP(b[:4]).String()
		}
		return net.IP(b[:16]).String()
	}

	policies, err := dumpObjects(socket, getPolicy, nil, policySize)
	for _, p := range policies { // struct xfrm_userpolicy_info
		if direction := p[160]; direction < 3 { // the others belong to sockets
			s.add("xfrm", "policy", []string{"in", "out", "fwd"}[direction],
				"from", fmt.Sprintf("%s/%d", address(p[16:], p[40:]), p[43]),
				"to", fmt.Sprintf("%s/%d", address(p, p[40:]), p[42]), "priority", fmt.Sprint(uint32At(p, 152)))
		}
	}

	states, e := dumpObjects(socket, getState, nil, stateSize)
	for _, a := range states { // struct xfrm_usersa_info
		s.add("xfrm", "state", "from", address(a[80:], a[212:]), "to", address(a[56:], a[212:]),
			"proto", strconv.Itoa(int(a[76])), "spi", fmt.Sprintf("%#x", binary.BigEndian.Uint32(a[72:])))
	}
	return unlessAbsent(errors.Join(err, e))
}

// ipsets adds the sets and their members, without timeouts and counters (linux/netfilter/ipset/ip_set.h).
func (s *stateReader) ipsets() error {
	const list, protocol, oldest, setName, typeName, members = 7, 1, 6, 2, 3, 8
	socket, err := nlmsg.OpenNetfilter(nil)
	if err != nil {
		return unlessAbsent(err)
	}
	defer socket.Close()

	request := nlmsg.Object{Attrs: nlmsg.Bytes(protocol, []byte{oldest})}
	return unlessAbsent(socket.Scan(unix.NFNL_SUBSYS_IPSET<<8|list, unix.NLM_F_DUMP, request, func(set nlmsg.Object) {
		name := set.Get(setName).Text()
		if kind := set.Get(typeName).Text(); kind != "" { // a large set continues in further messages
			s.add("ipset", name, kind)
		}
		for _, member := range set.Get(members).All() {
			s.add(append(words{"ipset", name, "member"}, ipsetMember(member)...)...)
		}
	}))
}

// ipsetMember renders an ipset entry. The constants are IPSET_ATTR_* of linux/netfilter/ipset/ip_set.h.
func ipsetMember(member nlmsg.Attrs) (w words) {
	const ip, cidr, port, protocol, mac, name, ip2, cidr2, iface = 1, 3, 4, 7, 17, 18, 20, 21, 23
	for kind, value := range member.All() {
		switch kind {
		case ip, ip2:
			for _, address := range value.All() {
				w = append(w, net.IP(address).String())
			}
		case cidr, cidr2, port, protocol:
			number := 0
			for _, b := range value {
				number = number<<8 | int(b)
			}
			w = append(w, strconv.Itoa(number))
		case mac:
			w = append(w, macText(value))
		case name, iface:
			w = append(w, value.Text())
		}
	}
	return w
}

// unlessAbsent drops the error of a subsystem that the kernel lacks, or shows only to an administrator.
func unlessAbsent(err error) error {
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, unix.EPROTONOSUPPORT) || errors.Is(err, unix.EPERM) {
		return nil
	}
	return err
}
