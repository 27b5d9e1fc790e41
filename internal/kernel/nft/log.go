package nft

import (
	"encoding/binary"
	"net/netip"
)

// A Rate limits packets.
type Rate struct{ PerSecond, Burst uint32 }

// Logged describes a packet that has reached a [Log].
type Logged struct {
	Prefix   string
	Protocol byte
	From, To netip.AddrPort // invalid unless the packet is IP; the ports are 0 unless it has some
	Lost     uint32         // how many packets overflowed the socket since the previous one
}

// These are IP protocol numbers, including IPv6 extension headers.
const (
	hopByHop    = 0
	tcp         = 6
	udp         = 17
	routing     = 43
	fragment    = 44
	destination = 60
	sctp        = 132
)

// decode reads the start of a packet, which may be truncated or malformed.
func (l *Logged) decode(packet []byte) {
	var from, to netip.Addr
	var transport []byte
	switch {
	case len(packet) >= 20 && packet[0]>>4 == 4:
		from, to = netip.AddrFrom4([4]byte(packet[12:])), netip.AddrFrom4([4]byte(packet[16:]))
		l.Protocol = packet[9]
		if binary.BigEndian.Uint16(packet[6:])&0x1fff == 0 { // the first fragment
			headerLen := 4 * int(packet[0]&0xf)
			transport = packet[min(headerLen, len(packet)):]
		}
	case len(packet) >= 40 && packet[0]>>4 == 6:
		from, to = netip.AddrFrom16([16]byte(packet[8:])), netip.AddrFrom16([16]byte(packet[24:]))
		l.Protocol, transport = skipExtensions(packet[6], packet[40:])
	}

	var source, dest uint16
	if len(transport) >= 4 && (l.Protocol == tcp || l.Protocol == udp || l.Protocol == sctp) {
		source, dest = binary.BigEndian.Uint16(transport), binary.BigEndian.Uint16(transport[2:])
	}
	l.From, l.To = netip.AddrPortFrom(from, source), netip.AddrPortFrom(to, dest)
}

// skipExtensions returns the protocol and the transport header that follow the IPv6 extension headers.
func skipExtensions(next byte, rest []byte) (protocol byte, transport []byte) {
	for len(rest) >= 8 {
		switch {
		case next == hopByHop, next == routing, next == destination:
			next, rest = rest[0], rest[min(8+8*int(rest[1]), len(rest)):]
		case next != fragment:
			return next, rest
		case binary.BigEndian.Uint16(rest[2:])>>3 != 0: // a later fragment
			return rest[0], nil
		default:
			next, rest = rest[0], rest[8:]
		}
	}
	return next, rest
}
