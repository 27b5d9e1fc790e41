package nat

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// Overlay is the table of a node in an overlay. Its rules use sets with the members of the overlay.
type Overlay struct {
	table  *table
	config OverlayConfig
	groups map[Group][2]*set // by family

	strangers [2]*nftables.Set // the sources of dropped packets, which the kernel adds

	// Tunnel packets pass only from these links. The kernel fills learned, for links that are newer than uplinks.
	uplinks *set
	learned *nftables.Set
}

// OpenOverlay opens the table. It does not create it.
func OpenOverlay(c OverlayConfig) (*Overlay, error) {
	t, err := open(nftables.TableFamilyINet, c.Table())
	if err != nil {
		return nil, err
	}
	t.needs = "Linux 5.2 with the modules nft_chain_nat, nft_masq, nft_nat, nft_ct and nft_fib_inet"
	o := &Overlay{table: t, config: c, groups: map[Group][2]*set{}}
	for _, g := range []Group{Blocks, Pods, Nodes, Exempt} {
		var sets [2]*set
		for i, f := range families() {
			sets[i] = t.set(string(g)+f.name, false, f.address)
			sets[i].Interval = g.hasRanges()
		}
		o.groups[g] = sets
	}
	for i, f := range families() {
		o.strangers[i] = &nftables.Set{
			Table: t.Table, Name: "strangers" + f.name, KeyType: f.address, Dynamic: true, HasTimeout: true, Timeout: strangerTime, Size: mostStrangers,
		}
		t.common = append(t.common, fixed{Set: o.strangers[i]})
	}
	o.uplinks = t.set("uplinks", false, nftables.TypeIFName)
	o.uplinks.KeyByteOrder = binaryutil.NativeEndian // else nft(8) prints empty names
	o.learned = &nftables.Set{
		Table: t.Table, Name: "learned_uplinks", KeyType: nftables.TypeIFName, KeyByteOrder: binaryutil.NativeEndian,
		Dynamic: true, HasTimeout: true, Timeout: learnedTime, Size: mostLearned,
	}
	t.common = append(t.common, fixed{Set: o.learned})
	o.layOut()
	return o, nil
}

// Members returns all members of the groups.
func (o *Overlay) Members() (map[Member]struct{}, error) {
	found, count := map[Group][][]Range{}, 0
	for g, sets := range o.groups {
		for _, s := range sets {
			elements, err := o.table.reader.Members(s.Name)
			if err != nil {
				return nil, err
			}
			found[g], count = append(found[g], ranges(elements, s.Interval)), count+len(elements)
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
	elements, err := o.table.reader.Members(o.groups[g][0].Name)
	return len(elements) > 0, err
}

// ranges joins the ends of ranges: each range has an element for its first address, and one after its last, except for the
// last address of the family. Without intervals each element is one address.
func ranges(elements []nft.Member, intervals bool) (all []Range) {
	all = slices.Grow(all, len(elements))
	if !intervals {
		for _, e := range elements {
			addr, _ := netip.AddrFromSlice(e.Key)
			all = append(all, Range{addr, addr})
		}
		return all
	}
	slices.SortFunc(elements, func(a, b nft.Member) int {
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

// Change adds or removes members, a few hundred in one transaction. Existing and missing members are not an error. Other
// members that overlap new members are removed.
func (o *Overlay) Change(members []Member, remove bool) error {
	var there map[Member]struct{}
	for part := range slices.Chunk(members, most/2) {
		stale := there == nil
		err := o.table.change(func(c *nftables.Conn) (err error) {
			if stale {
				if there, err = o.Members(); err != nil {
					return err
				}
			}
			stale = true // if the transaction fails
			in, out := difference(there, part, remove)
			o.table.addSets(c)
			return errors.Join(o.each(out, c.SetDeleteElements), o.each(in, c.SetAddElements))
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
func (m Member) elements() []nft.Member {
	if behind := m.Last.Next(); behind.IsValid() && m.Group.hasRanges() {
		return []nft.Member{{Key: m.First.AsSlice()}, {Key: behind.AsSlice(), Behind: true}}
	}
	return []nft.Member{{Key: m.First.AsSlice()}}
}

// each queues a change of members.
func (o *Overlay) each(members []Member, queue func(*nftables.Set, []nftables.SetElement) error) error {
	elements := map[*set][]nftables.SetElement{}
	for _, m := range members {
		s := o.groups[m.Group][familyOf(m.First)]
		for _, e := range m.elements() {
			elements[s] = append(elements[s], nftables.SetElement{Key: e.Key, IntervalEnd: e.Behind})
		}
	}
	for s, all := range elements {
		for part := range slices.Chunk(all, message) {
			if err := queue(s.Set, part); err != nil {
				return err
			}
		}
	}
	return nil
}

// Uplinks returns the names of the links from which tunnel packets pass, sorted.
func (o *Overlay) Uplinks() (names []string, err error) {
	elements, err := o.table.reader.Members(o.uplinks.Name)
	for _, e := range elements {
		names = append(names, unix.ByteSliceToString(e.Key))
	}
	slices.Sort(names)
	return names, err
}

// SetUplinks replaces these names, in one transaction.
func (o *Overlay) SetUplinks(names []string) error {
	var elements []nftables.SetElement
	for _, name := range names {
		elements = append(elements, nftables.SetElement{Key: interfaceKey(name)})
	}
	return o.table.change(func(c *nftables.Conn) error {
		o.table.addSets(c)
		c.FlushSet(o.uplinks.Set)
		for part := range slices.Chunk(elements, message) {
			if err := c.SetAddElements(o.uplinks.Set, part); err != nil {
				return err
			}
		}
		return nil
	})
}

// HasRules reports whether the rules exist as configured, and are in force.
func (o *Overlay) HasRules() (bool, error) {
	return o.table.inForce()
}

// WriteRules writes the rules, in one transaction.
func (o *Overlay) WriteRules() error {
	conn, err := nftables.New(nftables.AsLasting(), nftables.WithSockOptions(enlarge))
	if err != nil {
		return fmt.Errorf("open nftables table %s: %w", o.table.Name, err)
	}
	o.table.reset()
	o.table.conn = conn
	return o.table.rewrite()
}

// enlarge makes room for the kernel's answers to each rule of the largest table. The type belongs to a package which only the library
// imports.
func enlarge[Socket interface{ SetReadBuffer(int) error }](s Socket) error {
	return s.SetReadBuffer(2 << 20)
}

// Try is [table.Try].
func (o *Overlay) Try() error { return o.table.Try() }

// Remove deletes the table. A missing table is not an error.
func (o *Overlay) Remove() error {
	return o.table.change(func(c *nftables.Conn) error {
		c.AddTable(o.table.Table) // so that the table exists for the deletion
		c.DelTable(o.table.Table)
		return nil
	})
}

// Close closes the handle. The table stays.
func (o *Overlay) Close() { o.table.Close() }

// An OverlayWriter changes members without reading the table.
type OverlayWriter struct{ *nft.Writer }

// OpenOverlayWriter opens the table. It does not create it.
func OpenOverlayWriter(c OverlayConfig) (*OverlayWriter, error) {
	w, err := nft.WriteTable(unix.NFPROTO_INET, c.Table())
	return &OverlayWriter{w}, err
}

// Change adds or removes up to 2,000 members in one transaction. It fails without an effect if a new member overlaps an existing
// one, or if a set or a removed member is missing.
func (w *OverlayWriter) Change(members []Member, remove bool) error {
	sets, all := map[string][]nft.Member{}, families()
	for _, m := range members {
		name := string(m.Group) + all[familyOf(m.First)].name
		sets[name] = append(sets[name], m.elements()...)
	}
	if remove {
		return w.Delete(sets)
	}
	return w.Add(sets)
}
