package ruleset

import (
	"encoding/binary"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/segment"
)

// NoSegment matches if the link of [nft.InGroup] or [nft.OutGroup] belongs to no layer 2 segment. With br_netfilter, a
// segment's frames pass the IP hooks, and tenants may use any address. So a rule that drops by addresses should end with
// this condition, where only the packets that it would drop pay for it.
func NoSegment(group nft.Field) nft.Expr {
	first, mask := segment.Groups()
	return nft.Differs(group, binary.NativeEndian.AppendUint32(nil, mask), binary.NativeEndian.AppendUint32(nil, first))
}
