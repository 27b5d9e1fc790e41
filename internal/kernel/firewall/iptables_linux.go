package firewall

import (
	"bytes"
	"encoding/binary"

	"golang.org/x/sys/unix"
)

// Extensions have the same data in iptables-legacy and iptables-nft: the structs of linux/netfilter/xt_*.h.

// target applies the target of a rule.
func (s *step) target(name string) {
	switch name {
	case "REJECT", "DROP", "TARPIT":
		s.verdict = drop
	case "DNAT", "SNAT", "MASQUERADE", "REDIRECT", "NETMAP":
		s.verdict = translate
	case "MARK", "CONNMARK", "HMARK":
		s.marks = true
	case "NFQUEUE": // a userspace program decides, and may accept
		s.verdict, s.match = accept, both(s.match, perhaps)
	}
}

func readUint16(b []byte) uint16 { return binary.NativeEndian.Uint16(b) }

// matchExtension evaluates an iptables match extension (-m name), whose struct is info.
func (p *probe) matchExtension(name []byte, revision uint32, info []byte) match {
	is := func(wanted string, size int) bool { return string(name) == wanted && len(info) >= size }
	switch {
	case p.bounds != nil:
		p.bounds.addExtension(name, info)
	case is("comment", 0):
		return always
	case is("rt", 0), is("frag", 0), is("hbh", 0), is("dst", 0): // the packet has no IPv6 extension header
		return never
	case is("conntrack", conntrackFlags+6) && revision >= 2:
		return p.matchConntrack(info)
	case is("state", 4):
		return matches(binary.NativeEndian.Uint32(info)&p.state() != 0)
	case is("udp", 9):
		return p.matchPorts(info, info[8]) // invflags
	case is("tcp", 12) && info[8] == 0: // without --tcp-option
		inverted := info[11]
		flags := matches(p.tcpFlags()&info[9] == info[10]) // --tcp-flags
		return both(p.matchPorts(info, inverted), flags.negateIf(inverted&4 != 0))
	case is("multiport", 48) && revision == 1:
		return p.matchMultiport(info)
	case is("addrtype", 8) && revision == 1 && binary.NativeEndian.Uint32(info[4:]) <= 3: // not limited to an interface
		return p.matchAddrType(info)
	case is("iprange", 65):
		return both(p.matchIPRange(source, info), p.matchIPRange(destination, info))
	case is("pkttype", 8):
		inverted := binary.NativeEndian.Uint32(info[4:]) != 0
		return matches(binary.NativeEndian.Uint32(info) == unix.PACKET_HOST).negateIf(inverted)
	case is("physdev", 66) && info[65] == 4: // only --physdev-is-bridged
		return matches(p.Bridged).negateIf(info[64]&4 != 0)
	case is("mark", 9) && !p.marked, is("connmark", 9) && !p.marked && !p.Reply: // mark, mask, invert
		return matches(binary.NativeEndian.Uint32(info) == 0).negateIf(info[8] != 0)
	case p.ordinary != nil:
		return matchOrdinary(name, revision, info)
	}
	return perhaps
}

// between compares a port with a range; port 0 is unknown.
func between(port, first, last uint16) match {
	if port == 0 && (first > 1 || last < 0xffff) {
		return perhaps
	}
	return matches(port == 0 || (first <= port && port <= last))
}

// matchPorts evaluates the source and destination port ranges at the start of a struct xt_tcp or xt_udp.
func (p *probe) matchPorts(info []byte, inverted byte) match {
	from := between(p.SrcPort, readUint16(info), readUint16(info[2:]))
	to := between(p.DstPort, readUint16(info[4:]), readUint16(info[6:]))
	return both(from.negateIf(inverted&1 != 0), to.negateIf(inverted&2 != 0))
}

// matchMultiport evaluates "-m multiport", which matches if the packet's port is in a list of ports and ranges.
func (p *probe) matchMultiport(info []byte) match {
	// These are offsets in info, a struct xt_multiport_v1.
	const direction, count, ports, isRange, invert = 0, 1, 2, 32, 47
	const maxPorts = 15

	found := never
	for i := 0; i < min(int(info[count]), maxPorts); i++ {
		first := readUint16(info[ports+2*i:])
		if info[isRange+i] != 0 {
			i++ // the next entry is the end of the range
		}
		last := readUint16(info[ports+2*i:])

		// The direction is source (--sports), destination (--dports) or either (--ports). For matches, max is OR.
		if info[direction] != byte(destination) {
			found = max(found, between(p.SrcPort, first, last))
		}
		if info[direction] != byte(source) {
			found = max(found, between(p.DstPort, first, last))
		}
	}
	return found.negateIf(info[invert] != 0)
}

// matchAddrType evaluates a struct xt_addrtype_info_v1.
func (p *probe) matchAddrType(info []byte) match {
	m := always
	inverted := binary.NativeEndian.Uint32(info[4:])
	for _, e := range []end{source, destination} {
		if types := readUint16(info[2*e:]); types != 0 {
			m = both(m, matches(types&(1<<p.addressType(e)) != 0).negateIf(inverted&(1<<e) != 0))
		}
	}
	return m
}

// matchIPRange evaluates the source or destination range of a struct xt_iprange_mtinfo.
func (p *probe) matchIPRange(e end, info []byte) match {
	flags := info[64] >> e // each destination flag is one bit above its source flag
	if flags&1 == 0 {      // the rule has no range for this address
		return always
	}

	addr := p.address(e)
	if addr == nil {
		return perhaps
	}

	first, last := info[32*e:][:len(addr)], info[32*e+16:][:len(addr)]
	return matches(bytes.Compare(first, addr) <= 0 && bytes.Compare(addr, last) <= 0).negateIf(flags&0x10 != 0)
}

// conntrackFlags is the offset of the flags in a struct xt_conntrack_mtinfo2, after addresses, times and ports.
const conntrackFlags = 8*16 + 4 + 4 + 2 + 4*2

// matchConntrack evaluates --ctstate. The extension's other conditions count as unknown.
func (p *probe) matchConntrack(info []byte) match {
	const (
		byState, alias        = 1, 1 << 13 // flags; the alias is "-m state"
		snat, dnat, untracked = 1 << 6, 1 << 7, 1 << 8
	)
	flags := readUint16(info[conntrackFlags:]) &^ alias
	inverted := readUint16(info[conntrackFlags+2:])
	states := readUint16(info[conntrackFlags+4:])

	m := always
	if flags != byState {
		m = perhaps
	}
	if flags&byState == 0 {
		return both(m, matches(!p.Untracked))
	}

	state := uint16(p.state())
	if p.Untracked {
		state = untracked
	}
	hasDNAT := p.DNAT && states&dnat != 0
	hasSNAT := p.SNAT && p.Reply && states&snat != 0
	has := states&state != 0 || hasDNAT || hasSNAT
	return both(m, matches(has).negateIf(inverted&byState != 0))
}
