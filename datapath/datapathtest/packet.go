package datapathtest

import (
	"cmp"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/inet"
)

// Layer is a part of a packet: [Ethernet], [VLAN], [ARP], [IPv4], [IPv6], [ICMP], [TCP], [UDP] or [Payload].
type Layer interface {
	// wrap adds the layer's header to content. around is the next outer layer, and inner the next inner layer.
	wrap(around, inner Layer, content []byte) []byte
}

// Packet builds a packet from layers, the outermost first. It sets lengths, checksums and the protocol numbers of inner
// layers.
func Packet(layers ...Layer) []byte {
	var packet []byte
	var inner Layer
	for i, layer := range slices.Backward(layers) {
		var around Layer
		if i > 0 {
			around = layers[i-1]
		}
		packet = layer.wrap(around, inner, packet)
		inner = layer
	}
	return packet
}

// Payload is the content of the innermost layer.
type Payload string

func (p Payload) wrap(_, _ Layer, content []byte) []byte { return append([]byte(p), content...) }

// Ethernet is the header of a frame. The default addresses are locally administered.
type Ethernet struct {
	Src, Dst net.HardwareAddr
	Type     uint16 // zero: from the layer inside
}

func (e Ethernet) wrap(_, inner Layer, content []byte) []byte {
	frame := make([]byte, 0, 14+len(content))
	frame = append(frame, macOrDefault(e.Dst, 2)...)
	frame = append(frame, macOrDefault(e.Src, 1)...)
	frame = binary.BigEndian.AppendUint16(frame, etherType(e.Type, inner))
	return append(frame, content...)
}

// macOrDefault returns address or, if it is nil, a locally administered MAC that ends in last.
func macOrDefault(address net.HardwareAddr, last byte) net.HardwareAddr {
	if address == nil {
		return net.HardwareAddr{2, 0, 0, 0, 0, last}
	}
	return address
}

// VLAN is an 802.1Q tag inside [Ethernet].
type VLAN struct {
	ID   uint16 // 12 bits
	Type uint16 // zero: from the layer inside
}

func (v VLAN) wrap(_, inner Layer, content []byte) []byte {
	tag := binary.BigEndian.AppendUint16(nil, v.ID)
	return append(binary.BigEndian.AppendUint16(tag, etherType(v.Type, inner)), content...)
}

// etherType returns the given type or, if it is zero, the inner layer's EtherType (RFC 9542, appendix B).
func etherType(given uint16, inner Layer) uint16 {
	if given != 0 {
		return given
	}

	switch inner.(type) {
	case ARP:
		return 0x0806
	case VLAN:
		return 0x8100
	case IPv6:
		return 0x86dd
	case IPv4:
		return 0x0800
	default:
		return 0x88b5 // for local experiments
	}
}

// ARP is a request, or a reply, for an IPv4 address (RFC 826).
type ARP struct {
	Reply                bool
	SenderMAC, TargetMAC net.HardwareAddr // default: as in [Ethernet]; zeros for the target of a request
	Sender, Target       netip.Addr
}

func (a ARP) wrap(_, _ Layer, content []byte) []byte {
	const request, reply = 1, 2
	operation, target := byte(request), a.TargetMAC
	if a.Reply {
		operation, target = reply, macOrDefault(target, 2)
	}
	if target == nil {
		target = make(net.HardwareAddr, 6)
	}

	packet := []byte{0, 1, 8, 0, 6, 4, 0, operation} // Ethernet, IPv4, and their address lengths
	packet = append(packet, macOrDefault(a.SenderMAC, 1)...)
	packet = append(packet, a.Sender.AsSlice()...)
	packet = append(packet, target...)
	packet = append(packet, a.Target.AsSlice()...)
	return append(packet, content...)
}

const (
	protocolICMP   = 1
	protocolTCP    = 6
	protocolUDP    = 17
	protocolICMPv6 = 58
)

// IPv4 is a header without options (RFC 791).
type IPv4 struct {
	Src, Dst netip.Addr
	TTL      uint8 // zero: 64
	Protocol uint8 // zero: from the layer inside
}

func (ip IPv4) wrap(_, inner Layer, content []byte) []byte {
	header := make([]byte, 20, 20+len(content))
	header[0] = 4<<4 | 5 // version, and length in words
	binary.BigEndian.PutUint16(header[2:], uint16(20+len(content)))
	header[6] = 1 << 6 // do not fragment
	header[8] = cmp.Or(ip.TTL, 64)
	header[9] = protocol(ip.Protocol, inner, protocolICMP)
	copy(header[12:], ip.Src.AsSlice())
	copy(header[16:], ip.Dst.AsSlice())

	binary.BigEndian.PutUint16(header[10:], inet.Checksum(header))
	return append(header, content...)
}

// IPv6 is a header without extensions (RFC 8200).
type IPv6 struct {
	Src, Dst   netip.Addr
	HopLimit   uint8 // zero: 64
	NextHeader uint8 // zero: from the layer inside
}

func (ip IPv6) wrap(_, inner Layer, content []byte) []byte {
	header := make([]byte, 40, 40+len(content))
	header[0] = 6 << 4 // version
	binary.BigEndian.PutUint16(header[4:], uint16(len(content)))
	header[6] = protocol(ip.NextHeader, inner, protocolICMPv6)
	header[7] = cmp.Or(ip.HopLimit, 64)
	copy(header[8:], ip.Src.AsSlice())
	copy(header[24:], ip.Dst.AsSlice())
	return append(header, content...)
}

// protocol returns the given number or, if it is zero, the inner layer's IP protocol number.
func protocol(given uint8, inner Layer, icmp uint8) uint8 {
	if given != 0 {
		return given
	}

	switch inner.(type) {
	case TCP:
		return protocolTCP
	case UDP:
		return protocolUDP
	case ICMP:
		return icmp
	default:
		return 253 // for experiments (RFC 3692)
	}
}

// transportChecksum sums data and the pseudo-header of the enclosing IP layer (RFC 9293, 3.1, and RFC 8200, 8.1).
func transportChecksum(around Layer, protocol uint8, data []byte) uint16 {
	var header []byte
	switch ip := around.(type) {
	case IPv4:
		header = append(ip.Src.AsSlice(), ip.Dst.AsSlice()...)
	case IPv6:
		header = append(ip.Src.AsSlice(), ip.Dst.AsSlice()...)
	default:
		return inet.Checksum(data)
	}

	header = binary.BigEndian.AppendUint32(header, uint32(len(data)))
	header = binary.BigEndian.AppendUint16(header, uint16(protocol))
	return inet.Checksum(append(header, data...))
}

// UDP is a datagram (RFC 768).
type UDP struct {
	Src, Dst uint16 // ports
}

func (u UDP) wrap(around, _ Layer, content []byte) []byte {
	datagram := make([]byte, 8, 8+len(content))
	binary.BigEndian.PutUint16(datagram[0:], u.Src)
	binary.BigEndian.PutUint16(datagram[2:], u.Dst)
	binary.BigEndian.PutUint16(datagram[4:], uint16(8+len(content)))
	datagram = append(datagram, content...)

	sum := transportChecksum(around, protocolUDP, datagram)
	binary.BigEndian.PutUint16(datagram[6:], cmp.Or(sum, 0xffff)) // zero would mean "no checksum"
	return datagram
}

// The flags of [TCP].
const (
	FIN = 1 << iota
	SYN
	RST
	PSH
	ACK
)

// TCP is a segment without options (RFC 9293).
type TCP struct {
	Src, Dst uint16 // ports
	Seq, Ack uint32
	Flags    uint8  // FIN, SYN, …
	Window   uint16 // zero: 65535 bytes
}

func (s TCP) wrap(around, _ Layer, content []byte) []byte {
	segment := make([]byte, 20, 20+len(content))
	binary.BigEndian.PutUint16(segment[0:], s.Src)
	binary.BigEndian.PutUint16(segment[2:], s.Dst)
	binary.BigEndian.PutUint32(segment[4:], s.Seq)
	binary.BigEndian.PutUint32(segment[8:], s.Ack)
	segment[12] = 5 << 4 // header length in words
	segment[13] = s.Flags
	binary.BigEndian.PutUint16(segment[14:], cmp.Or(s.Window, 0xffff))
	segment = append(segment, content...)

	binary.BigEndian.PutUint16(segment[16:], transportChecksum(around, protocolTCP, segment))
	return segment
}

// ICMP is an ICMP message (RFC 792) inside [IPv4], and an ICMPv6 message (RFC 4443) inside [IPv6]. The two protocols
// have different types and codes.
type ICMP struct {
	Type, Code uint8
	ID, Seq    uint16 // of an echo; zero in other messages
}

func (m ICMP) wrap(around, _ Layer, content []byte) []byte {
	message := make([]byte, 8, 8+len(content))
	message[0], message[1] = m.Type, m.Code
	binary.BigEndian.PutUint16(message[4:], m.ID)
	binary.BigEndian.PutUint16(message[6:], m.Seq)
	message = append(message, content...)

	sum := inet.Checksum(message)
	if _, ok := around.(IPv6); ok {
		sum = transportChecksum(around, protocolICMPv6, message)
	}
	binary.BigEndian.PutUint16(message[2:], sum)
	return message
}
