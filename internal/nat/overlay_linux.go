package nat

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// Overlay is the table of a node in an overlay. Its rules use sets with the members of the overlay.
type Overlay struct {
	table  *table
	config OverlayConfig
	groups map[Group][2]*set // by family
}

// OpenOverlay opens the table. It does not create it.
func OpenOverlay(c OverlayConfig) (*Overlay, error) {
	t, err := open(nftables.TableFamilyINet, c.Table())
	if err != nil {
		return nil, err
	}
	t.exact = true
	o := &Overlay{table: t, config: c, groups: map[Group][2]*set{}}
	for _, g := range []Group{Blocks, Pods, Nodes, Exempt} {
		var sets [2]*set
		for i, f := range families() {
			sets[i] = t.set(string(g)+f.name, "", false, f.address)
			sets[i].Interval = g.hasRanges()
		}
		o.groups[g] = sets
	}
	o.layOut()
	return o, nil
}

func (o *Overlay) layOut() {
	filter := func(name string, hook *nftables.ChainHook, priority *nftables.ChainPriority) *chain {
		return o.table.hook(name, nftables.ChainTypeFilter, hook, priority)
	}
	arriving := filter("prerouting", nftables.ChainHookPrerouting, nftables.ChainPriorityRaw)
	leaving := filter("output", nftables.ChainHookOutput, nftables.ChainPriorityRaw)
	local := filter("input", nftables.ChainHookInput, nftables.ChainPriorityFilter)
	forward := filter("forward", nftables.ChainHookForward, nftables.ChainPriorityFilter)
	post := o.table.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource)

	// These chains receive the packets to any of the tunnels.
	toNode, through := o.table.hook("tunnel_input", "", nil, nil), o.table.hook("tunnel_forward", "", nil, nil)
	jump := func(to *chain) expr.Any { return &expr.Verdict{Kind: expr.VerdictJump, Chain: to.Name} }
	drop := decide(expr.VerdictDrop)

	for _, t := range append([]Tunnel{o.config.Tunnel}, o.config.Others...) {
		name := func(what string) string { return fmt.Sprintf("%s, port %d, VNI %d", what, t.Port, t.VNI) }
		closed := t.packets() // the advertisement of a node must not close a port such as 53 for all pods
		if t == o.config.Tunnel {
			closed = t.toPort()
		}
		local.rule(name("check tunnel packets"), closed, nil, jump(toNode))
		forward.rule(name("check tunnel packets"), closed, nil, jump(through))
		for i, f := range families() {
			nodes := o.groups[Nodes][i]
			arriving.rule(name("do not track tunnel packets"), t.packets(), o.member(f, nodes, f.source), &expr.Notrack{})
			leaving.rule(name("do not track tunnel packets"), t.packets(), o.member(f, nodes, f.dest), &expr.Notrack{})
			if !o.config.AdmitAll {
				local.rule(name("drop tunnel packets of unknown nodes"), t.packets(), o.stranger(f, nodes, f.source), drop)
			}
		}
	}
	o.excludePods(toNode, through)
	if !o.config.KeepSources {
		o.masquerade(post)
	}
}

// excludePods drops the packets of pods to this node, and through it to any destination but pods.
func (o *Overlay) excludePods(toNode, through *chain) {
	drop := decide(expr.VerdictDrop)
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			through.rule("pass packets to "+to.comment, f.only(), to.exprs, decide(expr.VerdictReturn))
		}
	}
	for _, c := range []*chain{toNode, through} {
		for _, link := range o.config.Inside {
			c.rule("drop tunnel packets from "+link, from(link), nil, drop)
		}
		for i, f := range families() {
			for _, of := range o.pods(i, f.source) {
				c.rule("drop tunnel packets of "+of.comment, f.only(), of.exprs, drop)
			}
		}
	}
}

func (o *Overlay) masquerade(post *chain) {
	for i, f := range families() {
		for _, to := range o.pods(i, f.dest) {
			post.rule("keep the source of packets to "+to.comment, f.only(), to.exprs, decide(expr.VerdictReturn))
		}
		exempt := []*nftables.Set{o.groups[Exempt][i].Set}
		for _, of := range o.pods(i, f.source) {
			post.masquerade(f, of.exprs, exempt...)
			exempt = nil
		}
	}
}

// pods returns conditions, of which one matches if the address belongs to a pod.
func (o *Overlay) pods(family int, address field) []rule {
	all := []rule{{"pods", in(o.groups[Pods][family].Set, address)}}
	if bits := o.config.BlockBits[family]; bits != 0 {
		all = append(all, rule{fmt.Sprintf("pods in blocks of /%d", bits), []expr.Any{
			address.load(1),
			&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: address.size, Mask: net.CIDRMask(bits, 8*int(address.size)), Xor: make([]byte, address.size)},
			&expr.Lookup{SourceRegister: 1, SetName: o.groups[Blocks][family].Name},
		}})
	}
	return all
}

// member matches packets whose address is in a set; stranger matches the other packets of the family.
func (o *Overlay) member(f family, s *set, address field) []expr.Any {
	return append(f.only(), in(s.Set, address)...)
}

func (o *Overlay) stranger(f family, s *set, address field) []expr.Any {
	exprs := o.member(f, s, address)
	exprs[len(exprs)-1].(*expr.Lookup).Invert = true
	return exprs
}

// from matches packets that arrive through an interface.
func from(link string) []expr.Any {
	name := make([]byte, unix.IFNAMSIZ)
	copy(name, link)
	return []expr.Any{&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, equal(name...)}
}

// toPort matches packets to the port of the tunnel.
func (t Tunnel) toPort() []expr.Any {
	return []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equal(unix.IPPROTO_UDP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}, equal(binary.BigEndian.AppendUint16(nil, uint16(t.Port))...),
	}
}

// packets matches packets of the overlay's VXLAN network. Other networks may use the same port.
func (t Tunnel) packets() []expr.Any {
	vni := binary.BigEndian.AppendUint32(nil, uint32(t.VNI))[1:]
	return append(t.toPort(), &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 12, Len: 3}, equal(vni...))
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

// HasRules reports whether the rules exist as configured, and are in force.
func (o *Overlay) HasRules() (bool, error) {
	if err := o.table.Usable(); err != nil {
		return false, err
	}
	dormant, tableErr := o.table.reader.Dormant()
	drops, chainErr := o.table.drops()
	return !dormant && !drops && o.table.complete() == nil, errors.Join(tableErr, chainErr)
}

// WriteRules writes the rules, in one transaction. A dormant table is switched on before it, because the kernel refuses new
// hooks in the transaction that does so.
func (o *Overlay) WriteRules() error {
	dormant, err := o.table.reader.Dormant()
	if dormant {
		err = o.table.change(func(c *nftables.Conn) error {
			c.AddTable(o.table.Table)
			return nil
		})
	}
	if err != nil {
		return err
	}
	return o.table.write()
}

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
