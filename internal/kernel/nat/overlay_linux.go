package nat

import (
	"bytes"
	"cmp"
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Overlay is the table of a node in an overlay. Its rules use sets with the members of the overlay.
type Overlay struct {
	table  *table
	config OverlayConfig
	groups map[Group][2]*set // by family
}

// These are the sets besides the groups. Tunnel packets pass only from the links of the first two.
const (
	uplinksSet   = "uplinks"
	learnedSet   = "learned_uplinks" // the kernel adds the links that are newer than uplinksSet
	strangersSet = "strangers"       // with a family; the kernel adds the sources of dropped packets
)

// OpenOverlay opens the table. It does not create it.
func OpenOverlay(c OverlayConfig) (*Overlay, error) {
	t, err := open(unix.NFPROTO_INET, c.Table())
	if err != nil {
		return nil, err
	}
	t.needs = "Linux 5.2 with the modules nft_chain_nat, nft_masq, nft_nat and nft_ct"
	o := &Overlay{table: t, config: c, groups: map[Group][2]*set{}}
	for _, g := range []Group{Blocks, Pods, Nodes, Exempt} {
		var sets [2]*set
		for i, f := range families() {
			sets[i] = t.set(string(g)+f.name, g.hasRanges(), f.source)
		}
		o.groups[g] = sets
	}
	for _, f := range families() {
		recent := nft.SetType{Timeout: strangerTime, Size: mostStrangers}
		t.common[strangersSet+f.name] = nft.Set{Type: recent.Of(f.source)}
	}
	t.set(uplinksSet, false, nft.InLink)
	t.common[learnedSet] = nft.Set{Type: nft.SetType{Timeout: learnedTime, Size: mostLearned}.Of(nft.InLink)}
	o.layOut()
	return o, nil
}

// LacksFIB reports whether the kernel refuses rules that look up a route, as the kernel of WSL2 does.
func LacksFIB() bool {
	t, err := open(unix.NFPROTO_INET, "")
	if err != nil {
		return false
	}
	defer t.Close()
	t.chain("trial", nft.Hook{}).rule("", nft.IsNot(nft.ReverseLink, 0, 0, 0, 0))
	return errors.Is(t.conn.Try(t.content(t.chains)), errors.ErrUnsupported)
}

// Members returns all members of the groups.
func (o *Overlay) Members() (map[Member]struct{}, error) {
	found, count := map[Group][][]Range{}, 0
	for g, sets := range o.groups {
		for _, s := range sets {
			elements, err := o.table.conn.Elements(s.Name)
			if err != nil {
				return nil, err
			}
			found[g], count = append(found[g], ranges(elements, s.Type.Ranges)), count+len(elements)
		}
	}
	all := make(map[Member]struct{}, count) // a growing map would cost more than the dumps
	for g, families := range found {
		for _, family := range families {
			for _, r := range family {
				all[Member{g, r}] = struct{}{}
			}
		}
	}
	return all, nil
}

// HasMembers reports whether a group has a member for IPv4.
func (o *Overlay) HasMembers(g Group) (bool, error) {
	elements, err := o.table.conn.Elements(o.groups[g][0].Name)
	return len(elements) > 0, err
}

// ranges joins the ends of ranges: each range has an element for its first address, and one after its last,
// except for the last address of the family. Without intervals each element is one address.
func ranges(elements []nft.Element, intervals bool) (all []Range) {
	all = slices.Grow(all, len(elements))
	if !intervals {
		for _, e := range elements {
			addr, _ := netip.AddrFromSlice(e.Key)
			all = append(all, Range{addr, addr})
		}
		return all
	}
	slices.SortFunc(elements, func(a, b nft.Element) int {
		if order := bytes.Compare(a.Key, b.Key); order != 0 || !a.Behind {
			return cmp.Or(order, 1)
		}
		return -1 // a range ends at the start of the next one
	})
	for i, e := range elements {
		first, _ := netip.AddrFromSlice(e.Key)
		last := RangeOf(netip.PrefixFrom(first, 0)).Last
		if i+1 < len(elements) && elements[i+1].Behind {
			behind, _ := netip.AddrFromSlice(elements[i+1].Key)
			last = behind.Prev()
		}
		if !e.Behind {
			all = append(all, Range{first, last})
		}
	}
	return all
}

// Change adds or removes members, a few hundred in one transaction. Existing and missing members are not an error.
// Other members that overlap new members are removed.
func (o *Overlay) Change(members []Member, remove bool) error {
	var there map[Member]struct{}
	for part := range slices.Chunk(members, most/2) {
		stale := there == nil
		err := change(o.table.conn, func(b *nft.Batch) (err error) {
			if stale {
				if there, err = o.Members(); err != nil {
					return err
				}
			}
			stale = true // if the transaction fails
			in, out := difference(there, part, remove)
			b.Declare(o.table.content(nil))
			eachMember(out, b.DeleteElements)
			eachMember(in, b.AddElements)
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// difference returns the members that a change has to add and to remove.
func difference(there map[Member]struct{}, members []Member, remove bool) (in, out []Member) {
	for _, m := range members {
		switch _, exists := there[m]; {
		case exists && remove:
			out = append(out, m)
		case !exists && !remove:
			in = append(in, m)
		}
	}
	for m := range there {
		if m.Group.hasRanges() && slices.ContainsFunc(in, m.Overlaps) {
			out = append(out, m)
		}
	}
	return in, out
}

// elements returns the ends of the member's range.
func (m Member) elements() []nft.Element {
	if behind := m.Last.Next(); behind.IsValid() && m.Group.hasRanges() {
		return []nft.Element{{Key: m.First.AsSlice()}, {Key: behind.AsSlice(), Behind: true}}
	}
	return []nft.Element{{Key: m.First.AsSlice()}}
}

// eachMember queues a change of members.
func eachMember(members []Member, queue func(set string, _ ...nft.Element)) {
	sets, all := map[string][]nft.Element{}, families()
	for _, m := range members {
		name := string(m.Group) + all[familyOf(m.First)].name
		sets[name] = append(sets[name], m.elements()...)
	}
	for name, elements := range sets {
		queue(name, elements...)
	}
}

// Uplinks returns the names of the links from which tunnel packets pass, sorted.
func (o *Overlay) Uplinks() (names []string, err error) {
	elements, err := o.table.conn.Elements(uplinksSet)
	for _, e := range elements {
		names = append(names, unix.ByteSliceToString(e.Key))
	}
	slices.Sort(names)
	return names, err
}

// SetUplinks replaces these names, in one transaction. It leaves the ones that stay alone, because a packet can miss an
// element that a transaction removes and adds again.
func (o *Overlay) SetUplinks(names []string) error {
	present, err := o.Uplinks()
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
	b := o.table.conn.Batch()
	b.Declare(o.table.content(nil))
	b.DeleteElements(uplinksSet, only(present, names)...)
	b.AddElements(uplinksSet, only(names, present)...)
	return b.Commit()
}

// HasRules reports whether the rules exist as configured, and are in force.
func (o *Overlay) HasRules() (bool, error) {
	return o.table.inForce()
}

// WriteRules writes the rules, in one transaction.
func (o *Overlay) WriteRules() error { return o.table.rewrite() }

// Try is [table.Try].
func (o *Overlay) Try() error { return o.table.Try() }

// Remove deletes the table. A missing table is not an error.
func (o *Overlay) Remove() error { return o.table.conn.Remove() }

// Close closes the handle. The table stays.
func (o *Overlay) Close() { o.table.Close() }

// An OverlayWriter changes members without reading the table.
type OverlayWriter struct{ *nft.Conn }

// OpenOverlayWriter opens the table. It does not create it.
func OpenOverlayWriter(c OverlayConfig) (*OverlayWriter, error) {
	conn, err := nft.Open(nil, unix.NFPROTO_INET, c.Table())
	return &OverlayWriter{conn}, err
}

// Change adds or removes up to 2,000 members in one transaction. It fails without an effect if a new member overlaps an
// existing one, or if a set or a removed member is missing.
func (w *OverlayWriter) Change(members []Member, remove bool) error {
	b := w.Batch()
	if remove {
		eachMember(members, b.DeleteElements)
	} else {
		eachMember(members, b.CreateElements)
	}
	return b.Commit()
}
