package firewall

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// bounds has the destination ports and source addresses at which the effect of one rule may change. Between two of
// them, one packet stands for all. A surplus bound only costs time.
type bounds struct {
	like      netip.Addr // of the family
	onlyPorts bool       // the source is fixed

	ports   []int
	sources []netip.Addr
	opaque  bool // the rule also tells them apart in a way that has no such bounds
}

// maxCells limits the packets for one rule.
const maxCells = 5000

// cells divides all ports and sources at the bounds. It returns nothing for a rule that is opaque or too complex.
func (b *bounds) cells() (byPort []ports, bySource []nft.Range) {
	whole, sources := allPorts(), allSources(b.like)

	starts := append(b.ports, whole.first, whole.last+1)
	slices.Sort(starts)
	starts = slices.DeleteFunc(slices.Compact(starts), func(port int) bool { return port < whole.first })
	for i := 1; i < len(starts); i++ {
		byPort = append(byPort, ports{starts[i-1], starts[i] - 1})
	}

	slices.SortFunc(b.sources, netip.Addr.Compare)
	for _, start := range b.sources {
		if sources.First.Less(start) {
			bySource = append(bySource, nft.Range{First: sources.First, Last: start.Prev()})
			sources.First = start
		}
	}
	bySource = append(bySource, sources)

	if b.opaque || len(byPort)*len(bySource) > maxCells {
		return nil, nil
	}
	return byPort, bySource
}

// An operand is the place of the port or the source in a register.
type operand struct {
	isPort bool
	offset int
	bits   int // the leading bits that no mask has cleared
}

func (b *bounds) source() operand { return operand{bits: b.like.BitLen()} }

// add adds both ends of the values that equal a constant. The constant may end before the operand does.
func (b *bounds) add(o operand, constant []byte) {
	if len(constant) <= o.offset || (b.onlyPorts && !o.isPort) {
		return
	}

	value := make([]byte, b.like.BitLen()/8)
	length := min(o.bits, 8*copy(value, constant[o.offset:]))
	if o.isPort {
		count := 1 << (16 - length)
		first := int(binary.BigEndian.Uint16(value)) &^ (count - 1)
		b.ports = append(b.ports, first, first+count)
		return
	}

	addr, _ := netip.AddrFromSlice(value)
	prefix := netip.PrefixFrom(addr, length).Masked()
	b.sources = append(b.sources, prefix.Addr(), inet.Last(prefix).Next())
}

// masked returns the operand after a mask, which has to keep a prefix.
func (b *bounds) masked(o operand, mask []byte) operand {
	kept, ended := 0, false
	for _, m := range mask[min(o.offset, len(mask)):min(o.offset+(o.bits+7)/8, len(mask))] {
		ones := bits.LeadingZeros8(^m)
		if m<<ones != 0 || (ended && m != 0) {
			b.opaque = true
		}
		kept += ones
		ended = ones < 8
	}

	o.bits = min(o.bits, kept)
	return o
}

// addExtension adds the bounds of an iptables match; see [probe.matchExtension].
func (b *bounds) addExtension(name []byte, info []byte) {
	var list []byte
	switch is := func(wanted string, size int) bool { return string(name) == wanted && len(info) >= size }; {
	case is("tcp", 8), is("udp", 8):
		list = info[4:8]
	case is("multiport", 32):
		list = info[2:32]
	case is("iprange", 32):
		b.add(b.source(), info[:16])
		b.add(b.source(), info[16:32])
	}

	for port := range slices.Chunk(list, 2) {
		b.ports = append(b.ports, int(readUint16(port)), int(readUint16(port))+1)
	}
}

// addExpressions adds the bounds of an nftables rule.
func (b *bounds) addExpressions(all []expression, p *probe, sets *tableSets) {
	loaded := map[int][]operand{} // by register
	compare := func(register nlmsg.Attrs, constants ...nlmsg.Attrs) {
		for _, o := range loaded[nft.Word(register)] {
			for _, constant := range constants {
				b.add(o, data(constant))
			}
		}
	}

	for i := range all {
		switch x := &all[i]; string(x.name) {
		case "payload":
			loaded[nft.Word(x.attrs[unix.NFTA_PAYLOAD_DREG])] = b.operands(x, p)
		case "meta", "ct", "fib", "numgen", "immediate": // all have their destination register in the same attribute
			delete(loaded, nft.Word(x.attrs[unix.NFTA_META_DREG]))
		case "bitwise":
			var result []operand
			for _, o := range loaded[nft.Word(x.attrs[unix.NFTA_BITWISE_SREG])] {
				flips := len(bytes.Trim(data(x.attrs[unix.NFTA_BITWISE_XOR]), "\x00")) > 0
				b.opaque = b.opaque || flips
				result = append(result, b.masked(o, data(x.attrs[unix.NFTA_BITWISE_MASK])))
			}
			loaded[nft.Word(x.attrs[unix.NFTA_BITWISE_DREG])] = result
		case "cmp":
			compare(x.attrs[unix.NFTA_CMP_SREG], x.attrs[unix.NFTA_CMP_DATA])
		case "range":
			compare(x.attrs[unix.NFTA_RANGE_SREG], x.attrs[unix.NFTA_RANGE_FROM_DATA], x.attrs[unix.NFTA_RANGE_TO_DATA])
		case "lookup":
			b.addSet(x, loaded, sets)
		case "match":
			b.addExtension(bytes.TrimRight(x.attrs[unix.NFTA_MATCH_NAME], "\x00"), x.attrs[unix.NFTA_MATCH_INFO])
		}
	}
}

// operands returns the operands that a payload expression loads. nft(8) joins the loads of adjacent fields.
func (b *bounds) operands(x *expression, p *probe) []operand {
	o, at := b.source(), p.addressAt(source)
	switch x.number(unix.NFTA_PAYLOAD_BASE) {
	case unix.NFT_PAYLOAD_NETWORK_HEADER:
	case unix.NFT_PAYLOAD_TRANSPORT_HEADER:
		o, at = operand{isPort: true, bits: 16}, 2
	default:
		return nil
	}

	from, length := int(x.number(unix.NFTA_PAYLOAD_OFFSET)), int(x.number(unix.NFTA_PAYLOAD_LEN))
	switch {
	case from+length <= at, from >= at+o.bits/8, b.onlyPorts && !o.isPort:
		return nil
	case from > at:
		b.opaque = true
		return nil
	}

	o.offset = at - from
	return []operand{o}
}

// addSet adds the bounds of the keys in a set.
func (b *bounds) addSet(lookup *expression, loaded map[int][]operand, sets *tableSets) {
	name := lookup.attrs[unix.NFTA_LOOKUP_SET].Text()
	first := nft.Word(lookup.attrs[unix.NFTA_LOOKUP_SREG])

	for offset := 0; offset < sets.keySize(name); offset += 4 {
		for _, o := range loaded[first+offset/4] {
			elements, ok := sets.elements(name, maxCells)
			if !ok {
				b.opaque = true
				return
			}

			o.offset += offset
			for _, e := range elements {
				b.add(o, e.Key)
				b.add(o, e.End)
			}
		}
	}
}
