package firewall

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These are the states and the status bits of connections (linux/netfilter/nf_conntrack_common.h).
const (
	ctEstablished = 1 << 1
	ctRelated     = 1 << 2
	ctNew         = 1 << 3
	ctUntracked   = 1 << 6

	ctAnswered = 0b1110 // has seen a reply, is assured and confirmed
	ctSNAT     = 1 << 4
	ctDNAT     = 1 << 5
)

// A probe is a [Packet] during a [simulation]. Its methods return nil for unknown values.
type probe struct {
	Packet
	header, segment []byte // of IP, and of TCP or UDP
	in, out         link
	hook            int

	peer      netip.Addr // invalid: any
	askedPeer bool       // a rule has read the address of the peer

	getsMark, marked bool // a rule may set a mark; this pass treats the mark as unknown
	result           Result

	// These are for a [sweep].
	askedLink bool    // A rule has read one of the links.
	anyDst    bool    // The destination address is unknown.
	ordinary  *bounds // With the bounds of the rule, the packet is an ordinary client's.
	bounds    *bounds // With these, a rule only records them.
}

// A link is an interface's name and index, encoded as in nftables registers.
type link struct{ name, index []byte }

func native(n uint32) []byte { return binary.NativeEndian.AppendUint32(nil, n) }

// newLink encodes an interface. A missing one gets an index that no rule matches.
func newLink(name string, index uint32) link {
	if name == "" {
		return link{}
	}
	return link{name: nft.LinkName(name), index: native(index)}
}

// newProbe builds the headers that rules will read for a packet. indexOf returns an interface's ifindex.
func newProbe(p Packet, indexOf func(link string) uint32) *probe {
	b := &probe{Packet: p, in: newLink(p.In, indexOf(p.In)), out: newLink(p.Out, indexOf(p.Out))}

	// The UDP or TCP header. Fields that Packet lacks get fixed values.
	b.segment = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(nil, p.SrcPort), p.DstPort)
	if p.UDP {
		b.segment = append(b.segment, 0, 100, 0, 0)
	} else {
		b.segment = append(b.segment, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, b.tcpFlags(), 0xff, 0xff, 0, 0, 0, 0)
	}
	b.segment = append(b.segment, p.Data...)
	if p.Protocol != 0 {
		b.segment = nil // unknown
	}

	// Likewise the IP header, which ends with the two addresses.
	if p.is4() {
		b.header = append([]byte{0x45, 0, 0, 120, 0, 1, 0x40, 0, 63, b.protocol(), 0, 0}, make([]byte, 2*4)...)
	} else {
		b.header = append([]byte{0x60, 0, 0, 0, 0, 100, b.protocol(), 63}, make([]byte, 2*16)...)
	}
	copy(b.header[b.addressAt(source):], p.Src.AsSlice())
	copy(b.header[b.addressAt(destination):], p.Dst.AsSlice())
	return b
}

// An end is the source or the destination of a packet.
type end int

const (
	source end = iota
	destination
)

func (p *probe) family() byte {
	if p.is4() {
		return unix.NFPROTO_IPV4
	}
	return unix.NFPROTO_IPV6
}

func (p *probe) protocol() byte {
	if p.Protocol != 0 {
		return p.Protocol
	}
	if p.UDP {
		return unix.IPPROTO_UDP
	}
	return unix.IPPROTO_TCP
}

func (p *probe) tcpFlags() byte {
	const syn, ack = 0x02, 0x10
	if p.Reply {
		return syn | ack
	}
	return syn
}

func (p *probe) addressSize() int {
	if p.is4() {
		return 4
	}
	return 16
}

// addressAt returns the offset of the source or destination address in the IP header.
func (p *probe) addressAt(e end) int { return len(p.header) - (2-int(e))*p.addressSize() }

// peerAt returns the offset of the peer's address in the header.
func (p *probe) peerAt() int {
	if p.Src.IsValid() {
		return p.addressAt(destination)
	}
	return p.addressAt(source)
}

func (p *probe) setPeer(peer netip.Addr) {
	p.peer, p.askedPeer = peer, false
	if peer.IsValid() {
		whole := peer.As16()
		copy(p.header[p.peerAt():], whole[16-p.addressSize():])
	}
}

// setDestination sets the destination's address and port. The zero values are unknown.
func (p *probe) setDestination(addr netip.Addr, port uint16) {
	p.anyDst, p.DstPort = !addr.IsValid(), port
	copy(p.header[p.addressAt(destination):], addr.AsSlice())
	binary.BigEndian.PutUint16(p.segment[2:], port)
}

// network returns a part of the IP header.
func (p *probe) network(from, to int) []byte {
	at := p.peerAt()
	readsPeer := from < at+p.addressSize() && to > at
	if readsPeer && len(p.Peers) > 0 && !p.peer.IsValid() {
		p.askedPeer = true
		return nil
	}

	if to > len(p.header) || (p.anyDst && to > p.addressAt(destination)) {
		return nil
	}
	return p.header[from:to]
}

func (p *probe) address(e end) []byte {
	return p.network(p.addressAt(e), p.addressAt(e)+p.addressSize())
}

// transport returns a part of the segment.
func (p *probe) transport(from, to int) []byte {
	unknownSrcPort := p.SrcPort == 0 && from < 2
	unknownDstPort := p.DstPort == 0 && from < 4 && to > 2
	if to > len(p.segment) || unknownSrcPort || unknownDstPort {
		return nil
	}
	return p.segment[from:to]
}

// addressType returns the route type (RTN_*) of the source or destination address.
func (p *probe) addressType(e end) uint32 {
	if (p.Path == Input && e == destination) || (p.Path == Output && e == source) {
		return unix.RTN_LOCAL
	}
	return unix.RTN_UNICAST
}

// links returns the interfaces that the current hook sees.
func (p *probe) links() (in, out link) {
	p.askedLink = true

	in, out = p.in, p.out
	if p.Path == Output {
		in = link{name: make([]byte, unix.IFNAMSIZ), index: native(0)}
	}
	if p.hook == nft.Prerouting || p.hook == nft.Input {
		out = link{name: make([]byte, unix.IFNAMSIZ), index: native(0)}
	}
	return in, out
}

func (p *probe) mark() []byte {
	if p.marked {
		return nil
	}
	return native(0)
}

func (p *probe) state() uint32 {
	switch {
	case p.Untracked:
		return ctUntracked
	case p.Reply:
		return ctEstablished
	}
	return ctNew
}

// meta returns the value that a meta expression loads.
func (p *probe) meta(key uint32) []byte {
	switch key {
	case unix.NFT_META_IIFNAME:
		in, _ := p.links()
		return in.name
	case unix.NFT_META_IIF:
		in, _ := p.links()
		return in.index
	case unix.NFT_META_OIFNAME:
		_, out := p.links()
		return out.name
	case unix.NFT_META_OIF:
		_, out := p.links()
		return out.index
	case unix.NFT_META_NFPROTO:
		return []byte{p.family()}
	case unix.NFT_META_L4PROTO:
		return []byte{p.protocol()}
	case unix.NFT_META_PKTTYPE:
		return []byte{unix.PACKET_HOST}
	case unix.NFT_META_MARK:
		return p.mark()
	case unix.NFT_META_PROTOCOL: // the EtherType
		if p.is4() {
			return []byte{8, 0}
		}
		return []byte{0x86, 0xdd}
	}
	return nil
}

// ctValue returns the value that a ct expression loads.
func (p *probe) ctValue(key uint32) []byte {
	bit := func(set bool, bits uint32) uint32 {
		if set {
			return bits
		}
		return 0
	}

	switch key {
	case unix.NFT_CT_STATE:
		return native(p.state())
	case unix.NFT_CT_PROTOCOL:
		return []byte{p.protocol()}
	case unix.NFT_CT_DIRECTION:
		return []byte{byte(bit(p.Reply, 1))}
	case unix.NFT_CT_STATUS:
		return native(bit(p.Reply, ctAnswered) | bit(p.SNAT && p.Reply, ctSNAT) | bit(p.DNAT, ctDNAT))
	case unix.NFT_CT_MARK:
		if !p.Reply { // the first packet may have set it
			return p.mark()
		}
	}
	return nil
}
