package ruleset

import (
	"encoding/binary"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/segment"
)

// OfSegment matches if the link of [nft.InGroup] or [nft.OutGroup] belongs to a layer 2 segment, in any network.
//
// With br_netfilter, a segment's frames pass the IP hooks, and tenants may use any address. So rules that drop by
// addresses must exempt them. Do that just before the drop, where only the packets that it would take pay for it.
func OfSegment(group nft.Field) nft.Expr {
	first, mask := segmentGroups()
	return nft.BitsAre(group, mask, first)
}

// OfNoSegment is the opposite of [OfSegment]. Neither matches in a hook that lacks that link.
func OfNoSegment(group nft.Field) nft.Expr {
	first, mask := segmentGroups()
	return nft.BitsAreNot(group, mask, first)
}

func segmentGroups() (first, mask []byte) {
	number, bits := segment.Groups()
	return binary.NativeEndian.AppendUint32(nil, number), binary.NativeEndian.AppendUint32(nil, bits)
}
