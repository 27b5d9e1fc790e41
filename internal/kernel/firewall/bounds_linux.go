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

// bounds has the addresses and destination ports at which the effect of one rule may change. Between two of them, one
// packet stands for a whole cell. A surplus bound only costs time.
type bounds struct {
	like netip.Addr // It has the family of the packets.
	cuts

	// members has the nftables sets of clients for which the kernel is not asked. It has no addresses for those that
	// cannot be read, because an ordinary client is in none.
	members map[string][]nft.Range
	unread  []List // Allows is true for those that the rule negates.

	byPort    []ports
	byAddress [2][]nft.Range // The index is an end.
}

// cuts has the first values of cells.
type cuts struct {
	ports     []int
	addresses [2][]netip.Addr
	opaque    [3]bool // The rule also tells the values of an end or the port apart in a way that has no bounds.
}

// portField is the index of the destination port in cuts.opaque.
const portField end = 2

// maxCells limits the packets for one rule, apart from those for bounds.members.
const maxCells = 10_000

// boundsOf returns the bounds of a rule for the family of a probe.
func boundsOf(r rule, p *probe) *bounds {
	b := &bounds{like: p.Dst}
	r(&probe{Packet: p.Packet, header: p.header, bounds: b})

	if b.divide() > maxCells {
		b.opaque = [3]bool{true, true, len(b.byPort) > maxCells}
	}
	for _, members := range b.members {
		for _, r := range members {
			b.addresses[source] = append(b.addresses[source], r.First, r.Last.Next())
		}
	}
	b.divide()
	return b
}

// divide divides all ports and addresses at the bounds, and returns the number of cells.
func (b *bounds) divide() int {
	starts := []int{allPorts().first, allPorts().last + 1}
	if !b.opaque[portField] {
		starts = append(starts, b.ports...)
	}
	slices.Sort(starts)
	starts = slices.DeleteFunc(slices.Compact(starts), func(port int) bool { return port < allPorts().first })

	b.byPort = nil
	for i := 1; i < len(starts); i++ {
		b.byPort = append(b.byPort, ports{starts[i-1], starts[i] - 1})
	}

	for e, starts := range b.addresses {
		if b.opaque[e] {
			starts = nil
		}
		b.byAddress[e] = splitAt(slices.Clone(starts), b.like)
	}
	return len(b.byPort) * len(b.byAddress[source]) * len(b.byAddress[destination])
}

// address returns the address that stands for a cell. It is unknown if none does.
func (b *bounds) address(e end, cell nft.Range) netip.Addr {
	if b.opaque[e] {
		return netip.Addr{}
	}
	return cell.First
}

// port is [bounds.address] for ports.
func (b *bounds) port(cell ports) int {
	if b.opaque[portField] {
		return 0
	}
	return cell.first
}

// An operand is the place of an address or the port in a register.
type operand struct {
	field  end
	offset int
	bits   int // the leading bits that no mask has cleared
}

func (b *bounds) whole(e end) operand { return operand{field: e, bits: b.like.BitLen()} }

// add adds both ends of the values that equal a constant. The constant may end before the operand does.
func (b *bounds) add(o operand, constant []byte) {
	if len(constant) <= o.offset {
		return
	}

	value := make([]byte, b.like.BitLen()/8)
	length := min(o.bits, 8*copy(value, constant[o.offset:]))
	if o.field == portField {
		count := 1 << (16 - length)
		first := int(binary.BigEndian.Uint16(value)) &^ (count - 1)
		b.ports = append(b.ports, first, first+count)
		return
	}

	addr, _ := netip.AddrFromSlice(value)
	prefix := netip.PrefixFrom(addr, length).Masked()
	b.addresses[o.field] = append(b.addresses[o.field], prefix.Addr(), inet.Last(prefix).Next())
}

// masked returns the operand after a mask, which has to keep a prefix.
func (b *bounds) masked(o operand, mask []byte) operand {
	kept, ended := 0, false
	for _, m := range mask[min(o.offset, len(mask)):min(o.offset+(o.bits+7)/8, len(mask))] {
		ones := bits.LeadingZeros8(^m)
		if m<<ones != 0 || (ended && m != 0) {
			b.opaque[o.field] = true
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
	case is("iprange", 64):
		for i := range 4 { // The first and last source come before the first and last destination.
			b.add(b.whole(end(i/2)), info[16*i:][:16])
		}
	case is("set", 4) && matchesSourceInSet(info):
		b.unread = append(b.unread, List{Kind: IPSet, Name: ipsetName(readUint16(info)), Allows: info[3]&1 != 0})
	case is("recent", recentSize):
		if r := decodeRecent(info); !r.adds && r.hits <= 1 { // With more hits it is a rate limit.
			b.unread = append(b.unread, List{Kind: RecentList, Name: r.name, Seconds: r.seconds, Allows: r.inverted})
		}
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
		case "meta", "ct", "fib", "exthdr", "numgen", "immediate": // all name their destination register alike
			delete(loaded, nft.Word(x.attrs[unix.NFTA_META_DREG]))
		case "bitwise":
			var result []operand
			for _, o := range loaded[nft.Word(x.attrs[unix.NFTA_BITWISE_SREG])] {
				flips := len(bytes.Trim(data(x.attrs[unix.NFTA_BITWISE_XOR]), "\x00")) > 0
				b.opaque[o.field] = b.opaque[o.field] || flips
				result = append(result, b.masked(o, data(x.attrs[unix.NFTA_BITWISE_MASK])))
			}
			loaded[nft.Word(x.attrs[unix.NFTA_BITWISE_DREG])] = result
		case "cmp":
			compare(x.attrs[unix.NFTA_CMP_SREG], x.attrs[unix.NFTA_CMP_DATA])
		case "range":
			compare(x.attrs[unix.NFTA_RANGE_SREG], x.attrs[unix.NFTA_RANGE_FROM_DATA], x.attrs[unix.NFTA_RANGE_TO_DATA])
		case "lookup":
			b.addLookup(x, loaded, sets)
		case "match":
			b.addExtension(bytes.TrimRight(x.attrs[unix.NFTA_MATCH_NAME], "\x00"), x.attrs[unix.NFTA_MATCH_INFO])
		}
	}
}

// operands returns the operands that a payload expression loads. nft(8) joins the loads of adjacent fields.
func (b *bounds) operands(x *expression, p *probe) (all []operand) {
	from, length := int(x.number(unix.NFTA_PAYLOAD_OFFSET)), int(x.number(unix.NFTA_PAYLOAD_LEN))
	add := func(o operand, at int) {
		switch {
		case from+length <= at, from >= at+o.bits/8:
		case from > at:
			b.opaque[o.field] = true
		default:
			o.offset = at - from
			all = append(all, o)
		}
	}

	switch x.number(unix.NFTA_PAYLOAD_BASE) {
	case unix.NFT_PAYLOAD_NETWORK_HEADER:
		add(b.whole(source), p.addressAt(source))
		add(b.whole(destination), p.addressAt(destination))
	case unix.NFT_PAYLOAD_TRANSPORT_HEADER:
		add(operand{field: portField, bits: 16}, 2)
	}
	return all
}

// addLookup adds the bounds of the keys in a set.
func (b *bounds) addLookup(lookup *expression, loaded map[int][]operand, sets *tableSets) {
	name := lookup.attrs[unix.NFTA_LOOKUP_SET].Text()
	set, list := sets.describe(name), sets.listOf(name)
	list.Allows = lookup.number(unix.NFTA_LOOKUP_FLAGS)&unix.NFT_LOOKUP_F_INV != 0

	var key []operand
	first := nft.Word(lookup.attrs[unix.NFTA_LOOKUP_SREG])
	for offset := 0; offset < set.keySize; offset += 4 {
		for _, o := range loaded[first+offset/4] {
			o.offset += offset
			key = append(key, o)
		}
	}
	if len(key) == 0 {
		return
	}

	elements, ok := sets.elements(name, maxSetElements)
	onlySource := slices.Equal(key, []operand{b.whole(source)}) && 8*set.keySize == b.like.BitLen()
	isMap := lookup.attrs[unix.NFTA_LOOKUP_DREG] != nil
	hasCatchAll := slices.ContainsFunc(elements, func(e nft.Element) bool { return e.Key == nil })
	if onlySource && !isMap && !hasCatchAll {
		members := rangesOf(elements, set.hasIntervals)
		b.addList(list, nft.Merge(members[:min(len(members), maxBanRules)]), ok && len(members) <= maxBanRules)
		return
	}

	before := b.cuts
	for _, o := range key {
		for _, e := range elements {
			b.add(o, e.Key)
			b.add(o, e.End)
		}
	}
	if ok && b.divide() <= maxCells {
		return
	}

	b.cuts = before
	if slices.ContainsFunc(key, func(o operand) bool { return o.field == source }) {
		b.addList(list, nil, false)
		return
	}
	for _, o := range key {
		b.opaque[o.field] = true
	}
}

// addList records the members of a set of clients, which are all of them if isWhole is true.
func (b *bounds) addList(l List, members []nft.Range, isWhole bool) {
	if b.members == nil {
		b.members = map[string][]nft.Range{}
	}
	b.members[l.Name] = members

	if !isWhole {
		b.unread = append(b.unread, l)
	}
}

// maxSetElements limits the memory for reading a set. A range takes two elements.
const maxSetElements = 50_000

// rangesOf returns the ranges in a set of addresses, the widest first.
func rangesOf(elements []nft.Element, hasIntervals bool) (all []nft.Range) {
	if hasIntervals {
		all = nft.DecodeRanges(elements)
	} else {
		for _, e := range elements {
			a, _ := netip.AddrFromSlice(e.Key)
			all = append(all, nft.Range{First: a, Last: a})
		}
	}

	slices.SortFunc(all, widestFirst)
	return all
}
