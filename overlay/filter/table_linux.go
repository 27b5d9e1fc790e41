package filter

import (
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A table is the nftables table of a node. Its rules use sets with the members of the overlay.
type table struct {
	*ruleset.Table
	config tableConfig
}

// These are the sets besides the groups. Tunnel packets pass only from the links of the first two.
const (
	uplinksSet        = "uplinks"
	learnedSet        = "learned_uplinks" // the kernel adds the links that are newer than uplinksSet
	unknownSourcesSet = "strangers"       // with a family; the kernel adds the sources of dropped packets
)

// maxNodes limits the IPv4 addresses of nodes. Each tunnel packet is looked up three times in their set, and the kernel
// has a faster kind of set for keys of four bytes if it knows the size. An existing set keeps its kind.
const maxNodes = 1<<16 - 1

func groups() []group { return []group{blockGroup, podGroup, nodeGroup, exemptGroup} }

// set returns the name of the group's set for a family.
func (g group) set(f ruleset.Family) string { return string(g) + f.Name }

// newTable describes the table. It does not create it.
func newTable(conn *nft.Conn, c tableConfig) *table {
	t := &table{ruleset.New(conn), c}
	t.Needs = "Linux 5.2 with the modules nft_chain_nat, nft_masq, nft_nat and nft_ct"

	for _, f := range ruleset.Families() {
		for _, g := range groups() {
			t.Sets[g.set(f)] = nft.Set{Type: nft.SetType{Ranges: g.hasRanges()}.Of(f.Source)}
		}
		t.Sets[unknownSourcesSet+f.Name] = recentSources(f)
	}
	ipv4 := ruleset.Families()[0]
	t.Sets[nodeGroup.set(ipv4)] = nft.Set{Type: nft.SetType{Size: maxNodes}.Of(ipv4.Source)}
	t.Sets[uplinksSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink)}
	t.Sets[learnedSet] = nft.Set{Type: nft.SetType{Timeout: learnedTime, Size: maxLearned}.Of(nft.InLink)}

	t.layOut()
	return t
}

// recentSources returns a set to which rules add sources.
func recentSources(f ruleset.Family) nft.Set {
	return nft.Set{Type: nft.SetType{Timeout: unknownSourceTime, Size: maxUnknownSources}.Of(f.Source)}
}

// lacksFIB reports whether the kernel refuses rules that look up a route, as the kernel of WSL2 does.
func lacksFIB() bool {
	conn, err := nft.Open(nil, unix.NFPROTO_INET, "")
	if err != nil {
		return false
	}
	defer conn.Close()

	trial := nft.Chain{Rules: []nft.Rule{nft.NewRule("", nft.IsNot(nft.ReverseLink, 0, 0, 0, 0))}}
	return errors.Is(conn.Try(nft.Table{Chains: map[string]nft.Chain{"trial": trial}}), errors.ErrUnsupported)
}

// isMissing reports whether the kernel has no such table.
func (t *table) isMissing() (bool, error) {
	header, err := t.Conn.Header()
	return err == nil && !header.Exists, err
}

// readMembers returns all members of the groups. Pass their expected number, because a growing map would cost more than
// the dumps.
func readMembers(conn *nft.Conn, expected int) (map[member]struct{}, error) {
	all := make(map[member]struct{}, expected)
	for _, g := range groups() {
		for _, f := range ruleset.Families() {
			var err error
			if g.hasRanges() {
				err = eachRange(conn, g.set(f), func(r nft.Range) { all[member{g, r}] = struct{}{} })
			} else {
				err = eachAddress(conn, g.set(f), func(a netip.Addr) { all[singleMember(g, a)] = struct{}{} })
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

// eachAddress passes the elements of a set of single addresses to take.
func eachAddress(conn *nft.Conn, set string, take func(netip.Addr)) error {
	keys, err := conn.Keys(set)
	for key := range keys {
		addr, _ := netip.AddrFromSlice(key)
		take(addr)
	}
	return err
}

// eachRange passes the ranges of an interval set to take.
func eachRange(conn *nft.Conn, set string, take func(nft.Range)) error {
	elements, err := conn.Elements(set)
	for _, r := range nft.DecodeRanges(elements) {
		take(r)
	}
	return err
}

// hasMembers reports whether a group has a member for IPv4.
func (t *table) hasMembers(g group) (bool, error) {
	elements, err := t.Conn.Elements(g.set(ruleset.Families()[0]))
	return len(elements) > 0, err
}

// change adds or removes members, a few hundred in one transaction. Existing and missing members are not an error.
// Other members that overlap new members are removed; displaced reports whether that may have happened.
func (t *table) change(members []member, remove bool) (displaced bool, _ error) {
	var there map[member]struct{}
	for part := range slices.Chunk(members, ruleset.MaxElements/2) {
		stale := there == nil
		err := ruleset.Change(t.Conn, func(b *nft.Batch) (err error) {
			if stale {
				if there, err = readMembers(t.Conn, len(there)); err != nil {
					return err
				}
			}
			stale = true // a retry after a failed transaction must read the sets again

			in, out := difference(there, part, remove)
			displaced = displaced || (!remove && len(out) > 0)

			b.Declare(nft.Table{Sets: t.Sets})
			ruleset.Queue(elementsOf(out), b.DeleteElements)
			ruleset.Queue(elementsOf(in), b.AddElements)
			return nil
		})
		if err != nil {
			return displaced, err
		}
	}
	return displaced, nil
}

// difference returns the members that a change has to add and to remove.
func difference(there map[member]struct{}, members []member, remove bool) (in, out []member) {
	for _, m := range members {
		switch _, exists := there[m]; {
		case exists && remove:
			out = append(out, m)
		case !exists && !remove:
			in = append(in, m)
		}
	}

	// The ranges of a set must not overlap, so new ones displace old ones.
	for m := range there {
		if m.group.hasRanges() && slices.ContainsFunc(in, m.overlaps) {
			out = append(out, m)
		}
	}
	return in, out
}

// changeBlindly adds or removes up to 2,000 members in one transaction, without reading the table. It fails without an
// effect if a new member overlaps an existing one, or if a set or a removed member is missing.
func changeBlindly(conn *nft.Conn, members []member, remove bool) error {
	b := conn.Batch()
	if remove {
		ruleset.Queue(elementsOf(members), b.DeleteElements)
	} else {
		ruleset.Queue(elementsOf(members), b.CreateElements)
	}
	return b.Commit()
}

// elementsOf encodes members as set elements; see [decodeRanges].
func elementsOf(members []member) (all []ruleset.Element) {
	families := ruleset.Families()
	for _, m := range members {
		set := m.group.set(families[ruleset.FamilyOf(m.First)])
		all = append(all, ruleset.Element{Set: set, Element: nft.Element{Key: m.First.AsSlice()}})
		if behind := m.Last.Next(); behind.IsValid() && m.group.hasRanges() {
			all = append(all, ruleset.Element{Set: set, Element: nft.Element{Key: behind.AsSlice(), Behind: true}})
		}
	}
	return all
}

// uplinks returns the names of the links from which tunnel packets pass, sorted.
func (t *table) uplinks() (names []string, err error) {
	elements, err := t.Conn.Elements(uplinksSet)
	for _, e := range elements {
		names = append(names, unix.ByteSliceToString(e.Key))
	}
	slices.Sort(names)
	return names, err
}

// setUplinks replaces the set of uplinks in one transaction. It leaves the names that stay alone, because a packet can
// miss an element that a transaction removes and adds again.
func (t *table) setUplinks(names []string) error {
	present, err := t.uplinks()
	if err != nil {
		return err
	}

	only := func(these, others []string) (elements []nft.Element) {
		for _, name := range these {
			if !slices.Contains(others, name) {
				elements = append(elements, nft.Element{Key: nft.LinkName(name)})
			}
		}
		return elements
	}

	b := t.Conn.Batch()
	b.Declare(nft.Table{Sets: t.Sets})
	b.DeleteElements(uplinksSet, only(present, names)...)
	b.AddElements(uplinksSet, only(names, present)...)
	return b.Commit()
}

// readDrops reads the counters. A missing table has not dropped packets.
func readDrops(conn *nft.Conn) (d Drops, err error) {
	counted, err := conn.PacketsByComment()
	if err != nil {
		return d, err
	}

	for comment, packets := range counted {
		switch comment {
		case dropUnknownSources, dropGuests, dropRedirected, dropForgedPods:
			d.OfUnknownSources += packets
		case dropUntranslated:
			d.OfClients += packets
		default:
			d.OfPods += packets
		}
	}

	if d.Sources, err = recordedSources(conn, unknownSourcesSet); err != nil {
		return d, err
	}
	d.Untranslated, err = recordedSources(conn, untranslatedSet)
	return d, err
}

// recordedSources returns the addresses in the IPv4 and IPv6 sets with a name prefix, sorted.
func recordedSources(conn *nft.Conn, sets string) (all []netip.Addr, err error) {
	for _, f := range ruleset.Families() {
		if err := eachAddress(conn, sets+f.Name, func(a netip.Addr) { all = append(all, a) }); err != nil {
			return nil, err
		}
	}

	slices.SortFunc(all, netip.Addr.Compare)
	return all, nil
}
