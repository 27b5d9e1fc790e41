package nl

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// A Route is a route of a [Bulk]. Writes go to the main table. A deletion ignores the type, and matches the other
// fields that are not zero.
type Route struct {
	Dst                   netip.Prefix
	Gateway               netip.Addr // an IPv4 route may have an IPv6 gateway
	Src                   netip.Addr
	Link                  int
	Metric, TOS, Protocol int
	MTU                   int // locked, because IPv6 ignores any other MTU when it forwards
	Type                  int // an RTN_ constant; a write takes 0 for unicast
	OnLink                bool
	LinkScope             bool // only written; IPv4 resolves gateways only through such routes

	// These fields are only read.
	Encapsulated bool
	Tuned        bool // has metrics besides a locked MTU
	Table        int
	Paths        []int        // the links of a multipath route
	PathGateways []netip.Addr // for each of Paths, its gateway in the family of Dst, if it has one
}

func (r Route) String() string {
	s := "route " + r.Dst.String()
	if r.Gateway.IsValid() {
		s += " via " + r.Gateway.String()
	}
	if r.Link != 0 {
		s += fmt.Sprintf(" dev #%d", r.Link)
	}
	return fmt.Sprintf("%s metric %d", s, r.Metric)
}

// EachRoute calls take for each route of a family (AF_INET or AF_INET6) in a table; see [ErrPartial].
// The route is overwritten after the call.
func (b *Bulk) EachRoute(family, table int, take func(*Route)) error {
	return dumpError("routes", b.scanRoutes(family, table, take))
}

func (s *socket) scanRoutes(family, table int, take func(*Route)) error {
	request := make([]byte, unix.SizeofRtMsg)
	request[0] = byte(family)

	var r Route
	return s.scan(unix.RTM_GETROUTE, unix.NLM_F_DUMP, putInt(request, unix.RTA_TABLE, table), func(m []byte) {
		if r.decode(m) && int(m[0]) == family && r.Table == table {
			take(&r)
		}
	})
}

// EachLearnedMTU calls take for each IPv6 address whose path MTU the kernel has learned from an ICMP error and not yet
// forgotten, once for each next hop; see [ErrPartial].
func (b *Bulk) EachLearnedMTU(take func(to netip.Addr, mtu int)) error {
	request := make([]byte, unix.SizeofRtMsg)
	request[0] = unix.AF_INET6
	binary.NativeEndian.PutUint32(request[8:], unix.RTM_F_CLONED) // rtm_flags

	return b.dump("route cache", unix.RTM_GETROUTE, request, func(m []byte) {
		var r Route
		if cached := !r.decode(m); cached && r.MTU != 0 {
			take(r.Dst.Addr(), r.MTU)
		}
	})
}

// RouteFor returns the entry of the routing tables that the host's own packets from src to dst match, with all its next
// hops and without a learned MTU. If they cannot be sent, the error matches [ErrNotFound].
func (b *Bulk) RouteFor(dst, src netip.Addr) (Route, error) {
	r, err := b.getRoute(dst, src, unix.RTM_F_FIB_MATCH)
	if err == nil && r.Link == 0 && len(r.Paths) == 0 { // a next hop object, with nexthop_compat_mode=0
		var chosen Route
		chosen, err = b.getRoute(dst, src, 0)
		r.Link = chosen.Link
	}
	if err != nil {
		return Route{}, &Error{Op: "look up", Object: "route to " + dst.String(), Err: err}
	}
	return r, nil
}

// getRoute looks up a route, like "ip route get dst from src". flags are the request's RTM_F_* flags.
func (s *socket) getRoute(dst, src netip.Addr, flags uint32) (r Route, refused error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.sock.Queue(unix.RTM_GETROUTE, unix.NLM_F_ACK, func(out []byte) []byte {
		out = append(out, addressFamily(dst), byte(dst.BitLen()), byte(src.BitLen()), 0, 0, 0, 0, 0)
		out = binary.NativeEndian.AppendUint32(out, flags)
		return putAddr(putAddr(out, unix.RTA_DST, dst), unix.RTA_SRC, src)
	})

	err := s.sock.Exchange(func(m nlmsg.Message) {
		switch {
		case m.Seq != s.sock.Seq:
		case m.Final():
			refused = m.Err()
		default:
			r.decode(m.Data)
		}
	})

	// These are the results of a missing route, and of the types unreachable, prohibit, blackhole and throw.
	for _, errno := range []unix.Errno{unix.ENETUNREACH, unix.EHOSTUNREACH, unix.EACCES, unix.EINVAL, unix.EAGAIN} {
		if errors.Is(refused, errno) {
			return r, fmt.Errorf("%w: %w", ErrNotFound, refused)
		}
	}
	return r, cmp.Or(err, refused)
}

// WriteRoutes returns one result for each route. A refused route does not affect the other writes.
func (b *Bulk) WriteRoutes(op Op, routes []Route) []error {
	errs := b.write(op, unix.RTM_NEWROUTE, len(routes), func(out []byte, i int) []byte {
		return routes[i].encode(out, op)
	})
	return wrapErrors(op, routes, errs)
}

// encode appends a struct rtmsg and its attributes.
func (r *Route) encode(b []byte, op Op) []byte {
	scope, kind := byte(unix.RT_SCOPE_UNIVERSE), byte(cmp.Or(r.Type, unix.RTN_UNICAST))
	if r.LinkScope {
		scope = unix.RT_SCOPE_LINK
	}
	if op == Delete {
		scope, kind = unix.RT_SCOPE_NOWHERE, unix.RTN_UNSPEC
	}
	var flags uint32
	if r.OnLink {
		flags = unix.RTNH_F_ONLINK
	}

	b = append(b, addressFamily(r.Dst.Addr()), byte(r.Dst.Bits()), 0, byte(r.TOS), unix.RT_TABLE_MAIN,
		byte(r.Protocol), scope, kind)
	b = binary.NativeEndian.AppendUint32(b, flags)

	b = putAddr(b, unix.RTA_DST, r.Dst.Addr())
	b = putAddr(b, unix.RTA_PREFSRC, r.Src)
	b = putInt(b, unix.RTA_OIF, r.Link)
	b = putInt(b, unix.RTA_PRIORITY, r.Metric)
	if r.MTU != 0 {
		lock := putInt(nil, unix.RTAX_LOCK, 1<<unix.RTAX_MTU)
		b = nlmsg.Put(b, unix.RTA_METRICS, putInt(lock, unix.RTAX_MTU, r.MTU))
	}

	if r.Dst.Addr().Is4() && r.Gateway.Is6() {
		return nlmsg.Put(b, unix.RTA_VIA,
			append(binary.NativeEndian.AppendUint16(nil, unix.AF_INET6), r.Gateway.AsSlice()...))
	}
	return putAddr(b, unix.RTA_GATEWAY, r.Gateway)
}

// decode reports false for a short message and for an entry of the route cache.
func (r *Route) decode(m []byte) bool {
	if len(m) < unix.SizeofRtMsg {
		return false
	}

	flags := int32At(m, 8)
	dst := netip.IPv6Unspecified()
	if m[0] == unix.AF_INET {
		dst = netip.IPv4Unspecified()
	}
	*r = Route{
		TOS: int(m[3]), Table: int(m[4]), Protocol: int(m[5]), Type: int(m[7]), OnLink: flags&unix.RTNH_F_ONLINK != 0,
	}

	for kind, value := range nlmsg.Attrs(m[unix.SizeofRtMsg:]).All() {
		switch kind {
		case unix.RTA_DST:
			dst, _ = netip.AddrFromSlice(value)
		case unix.RTA_GATEWAY:
			r.Gateway, _ = netip.AddrFromSlice(value)
		case unix.RTA_VIA:
			r.Gateway, _ = netip.AddrFromSlice(value[min(2, len(value)):])
		case unix.RTA_PREFSRC:
			r.Src, _ = netip.AddrFromSlice(value)
		case unix.RTA_OIF:
			r.Link = int32At(value, 0)
		case unix.RTA_PRIORITY:
			r.Metric = int(uint32(int32At(value, 0)))
		case unix.RTA_TABLE:
			r.Table = int(uint32(int32At(value, 0)))
		case unix.RTA_ENCAP:
			r.Encapsulated = true
		case unix.RTA_METRICS:
			r.decodeMetrics(value)
		case unix.RTA_MULTIPATH:
			r.decodePaths(value)
		}
	}

	r.Dst = netip.PrefixFrom(dst, int(m[1]))
	return flags&unix.RTM_F_CLONED == 0
}

func (r *Route) decodePaths(paths nlmsg.Attrs) {
	for _, hop := range paths.All() { // struct rtnexthop begins with its length, as an attribute does
		attrs := hop[min(4, len(hop)):] // they follow the link's index
		gateway, _ := netip.AddrFromSlice(attrs.Get(unix.RTA_GATEWAY))
		r.Paths, r.PathGateways = append(r.Paths, int32At(hop, 0)), append(r.PathGateways, gateway)
	}
}

func (r *Route) decodeMetrics(metrics []byte) {
	locked := false
	for kind, value := range nlmsg.Attrs(metrics).All() {
		switch kind {
		case unix.RTAX_MTU:
			r.MTU = int32At(value, 0)
		case unix.RTAX_LOCK:
			locked = int32At(value, 0) == 1<<unix.RTAX_MTU
		default:
			r.Tuned = true
		}
	}
	r.Tuned = r.Tuned || locked != (r.MTU != 0)
}

// A Neighbor is a neighbor or a forwarding entry of a [Bulk].
type Neighbor struct {
	Link  int
	IP    netip.Addr // the key of a neighbor, the destination of a forwarding entry
	MAC   [6]byte
	State uint16 // NUD_ constants

	// Forwarding marks a forwarding entry of a VXLAN device. Its deletion without an IP deletes all destinations of
	// the MAC address.
	Forwarding bool
	Port, VNI  int // of a forwarding entry; 0: as the device
}

// Floods reports whether the entry is part of a VXLAN device's flood list, which gets the frames without another entry.
func (n Neighbor) Floods() bool { return n.Forwarding && n.MAC == [6]byte{} }

func (n Neighbor) String() string {
	kind := "neighbor"
	if n.Forwarding {
		kind = "forwarding entry"
	}
	return fmt.Sprintf("%s %v %v dev #%d", kind, net.HardwareAddr(n.MAC[:]), n.IP, n.Link)
}

// EachNeighbor calls take for each neighbor of a link (family AF_UNSPEC) or for each of its forwarding entries
// (AF_BRIDGE); see [ErrPartial] and [Conn.FDB]. The entry is overwritten after the call.
func (b *Bulk) EachNeighbor(family, link int, take func(*Neighbor)) error {
	request := make([]byte, unix.SizeofNdMsg)
	request[0] = byte(family)

	var n Neighbor
	return b.dump(fmt.Sprintf("entries of link %d", link), unix.RTM_GETNEIGH,
		putInt(request, unix.NDA_IFINDEX, link), func(m []byte) {
			if n.decode(m) && n.Link == link {
				take(&n)
			}
		})
}

// WriteNeighbors returns one result for each entry. A refused entry does not affect the other writes.
func (b *Bulk) WriteNeighbors(op Op, entries []Neighbor) []error {
	b.echoes.expect(op, entries)
	errs := b.write(op, unix.RTM_NEWNEIGH, len(entries), func(out []byte, i int) []byte {
		n := entries[i]
		if op == Append {
			n.State = ownFloodState
		}
		return n.encode(out)
	})

	// Expect no echo from a write that failed.
	for i, err := range errs {
		if err != nil {
			b.echoes.take(entries[i], op == Delete)
		}
	}
	return wrapErrors(op, entries, errs)
}

// encode appends a struct ndmsg and its attributes.
func (n *Neighbor) encode(b []byte) []byte {
	family, flags := addressFamily(n.IP), byte(0)
	if n.Forwarding {
		family, flags = unix.AF_BRIDGE, unix.NTF_SELF
	}
	b = binary.NativeEndian.AppendUint32(append(b, family, 0, 0, 0), uint32(n.Link))
	b = append(binary.NativeEndian.AppendUint16(b, n.State), flags, 0)

	b = nlmsg.Put(b, unix.NDA_LLADDR, n.MAC[:])
	b = putAddr(b, unix.NDA_DST, n.IP)
	if n.Port != 0 {
		b = nlmsg.Put(b, unix.NDA_PORT, []byte{byte(n.Port >> 8), byte(n.Port)})
	}
	return putInt(b, unix.NDA_VNI, n.VNI)
}

// decode reports false for a short message and for an entry of the link's bridge.
func (n *Neighbor) decode(m []byte) bool {
	if len(m) < unix.SizeofNdMsg {
		return false
	}

	*n = Neighbor{Link: int32At(m, 4), State: binary.NativeEndian.Uint16(m[8:]), Forwarding: m[0] == unix.AF_BRIDGE}
	for kind, value := range nlmsg.Attrs(m[unix.SizeofNdMsg:]).All() {
		switch {
		case kind == unix.NDA_DST:
			n.IP, _ = netip.AddrFromSlice(value)
		case kind == unix.NDA_LLADDR && len(value) == len(n.MAC):
			n.MAC = [6]byte(value)
		case kind == unix.NDA_PORT && len(value) == 2:
			n.Port = int(binary.BigEndian.Uint16(value))
		case kind == unix.NDA_VNI:
			n.VNI = int32At(value, 0)
		}
	}
	return !n.Forwarding || m[10]&unix.NTF_SELF != 0 // ndm_flags
}

func addressFamily(a netip.Addr) byte {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// putInt appends an attribute. It omits a zero value, as putAddr does.
func putInt(b []byte, kind uint16, n int) []byte {
	if n == 0 {
		return b
	}
	var value [4]byte
	binary.NativeEndian.PutUint32(value[:], uint32(n))
	return nlmsg.Put(b, kind, value[:])
}

func putAddr(b []byte, kind uint16, a netip.Addr) []byte {
	if !a.IsValid() {
		return b
	}
	value := a.As16()
	return nlmsg.Put(b, kind, value[16-a.BitLen()/8:])
}
