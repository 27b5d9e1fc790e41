package segmentrules

import (
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// The inet table has these sets for each IP family, whose number ends the name.
const (
	nodesSet   = "peers"
	refusedSet = "refused" // The kernel adds the sources of the datagrams that this node drops at its port.
)

func sets() map[string]nft.Set {
	all := map[string]nft.Set{}
	for _, f := range ruleset.Families() {
		all[nodesSet+f.Name] = nft.Set{Type: nft.SetType{}.Of(f.Source)}
		all[refusedSet+f.Name] = nft.Set{Type: nft.SetType{Timeout: time.Minute, Size: 64}.Of(f.Source)}
	}
	return all
}

// readAddresses returns the elements of the IPv4 and the IPv6 set with a name prefix, sorted.
func readAddresses(conn *nft.Conn, sets string) (all []netip.Addr, _ error) {
	for _, f := range ruleset.Families() {
		keys, err := conn.Keys(sets + f.Name)
		if err != nil {
			return nil, err
		}
		for key := range keys {
			addr, _ := netip.AddrFromSlice(key)
			all = append(all, addr)
		}
	}

	slices.SortFunc(all, netip.Addr.Compare)
	return all, nil
}

// changeNodes adds or removes the addresses of nodes. Existing and missing ones are not an error.
func changeNodes(conn *nft.Conn, addresses []netip.Addr, remove bool) error {
	for part := range slices.Chunk(addresses, ruleset.MaxElements) {
		var elements []ruleset.Element
		for _, a := range part {
			set := nodesSet + ruleset.Families()[ruleset.FamilyOf(a)].Name
			elements = append(elements, ruleset.Element{Set: set, Element: nft.Element{Key: a.AsSlice()}})
		}

		// A removal adds the elements first, because the kernel refuses to delete a missing one.
		b := conn.Batch()
		b.Declare(nft.Table{Sets: sets()})
		ruleset.Queue(elements, b.AddElements)
		if remove {
			ruleset.Queue(elements, b.DeleteElements)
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
