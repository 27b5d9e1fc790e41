package segmentrules

import (
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// The ip and ip6 tables have these sets.
const (
	nodesSet   = "peers"
	refusedSet = "refused" // The kernel adds the sources of the datagrams that this node drops at its port.
)

// maxNodes limits the addresses of nodes in a family, because a set with a size saves each lookup 100 instructions.
const maxNodes = 1<<16 - 1

func sets(f family) map[string]nft.Set {
	return map[string]nft.Set{
		nodesSet:   {Type: nft.SetType{Size: maxNodes}.Of(f.header().Source)},
		refusedSet: {Type: nft.SetType{Timeout: time.Minute, Size: 64}.Of(f.header().Source)},
	}
}

// header returns the fields of the ip or ip6 family.
func (f family) header() ruleset.Family { return ruleset.Families()[slices.Index(ipFamilies(), f)] }

// readAddresses returns the elements of a set.
func readAddresses(conn *nft.Conn, set string) (all []netip.Addr, _ error) {
	keys, err := conn.Keys(set)
	if err != nil {
		return nil, err
	}

	for key := range keys {
		addr, _ := netip.AddrFromSlice(key)
		all = append(all, addr)
	}
	return all, nil
}

// changeNodes adds or removes addresses of the table's family. Existing and missing ones are not an error.
func changeNodes(conn *nft.Conn, addresses []netip.Addr, remove bool) error {
	for part := range slices.Chunk(addresses, ruleset.MaxElements) {
		var elements []nft.Element
		for _, a := range part {
			elements = append(elements, nft.Element{Key: a.AsSlice()})
		}

		// A removal adds the elements first, because the kernel refuses to delete a missing one.
		b := conn.Batch()
		b.Declare(nft.Table{Sets: sets(family(conn.Family))})
		b.AddElements(nodesSet, elements...)
		if remove {
			b.DeleteElements(nodesSet, elements...)
		}
		if err := b.Commit(); err != nil {
			return err
		}
	}
	return nil
}

// add adds the counters of a table.
func (d *Drops) add(conn *nft.Conn) error {
	counted, err := conn.PacketsByComment()
	d.ToTunnel += counted[dropSenders]
	d.AtBridges += counted[dropFromSegments] + counted[dropToSegments]
	return err
}
