package nft

import (
	"maps"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Count adds the packet to one of [Table].Counters.
func Count(counter string) Expr {
	return expr("objref", nlmsg.Number(unix.NFTA_OBJREF_IMM_TYPE, unix.NFT_OBJECT_COUNTER),
		nlmsg.Text(unix.NFTA_OBJREF_IMM_NAME, counter))
}

// CountBy adds the packet to the counter that a map has for the fields. The rule ends here if it has none.
func CountBy(set string, fields ...Field) Expr {
	return append(load(fields...),
		expr("objref", nlmsg.Number(unix.NFTA_OBJREF_SET_SREG, register), nlmsg.Text(unix.NFTA_OBJREF_SET_NAME, set))...)
}

// Counters returns the packet count of each named counter.
func (c *Conn) Counters() (map[string]uint64, error) {
	objects, err := c.List(unix.NFT_MSG_GETOBJ)
	packets := make(map[string]uint64, len(objects))
	for _, o := range objects {
		if o.Get(unix.NFTA_OBJ_TYPE).Number() == unix.NFT_OBJECT_COUNTER {
			packets[o.Get(unix.NFTA_OBJ_NAME).Text()] = number64(o.Get(unix.NFTA_OBJ_DATA, unix.NFTA_COUNTER_PACKETS))
		}
	}
	return packets, err
}

// addCounters creates the counters that are in to but not in from.
func (b *Batch) addCounters(from, to Table) {
	for _, name := range slices.Sorted(maps.Keys(to.Counters)) {
		if !from.Counters[name] {
			b.add(unix.NFT_MSG_NEWOBJ, unix.NLM_F_CREATE, counterNamed(name), nlmsg.Nest(unix.NFTA_OBJ_DATA))
		}
	}
}

func counterNamed(name string) []byte {
	return append(nlmsg.Text(unix.NFTA_OBJ_NAME, name), nlmsg.Number(unix.NFTA_OBJ_TYPE, unix.NFT_OBJECT_COUNTER)...)
}
