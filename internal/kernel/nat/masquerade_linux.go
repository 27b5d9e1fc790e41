package nat

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// Masquerade SNATs packets that leave a network to the IP of the node's outgoing interface. Packets to the network
// itself and to multicast groups are not changed, and the host's own SNAT rules come first.
type Masquerade struct{ *table }

// Missing returns the tables of attachments that the namespace of the calling thread certainly does not have.
// It is cheaper than opening them.
func Missing(tables ...string) map[string]bool {
	missing := map[string]bool{}
	r, err := nft.Open(nil, unix.NFPROTO_INET, "")
	if err != nil {
		return missing
	}
	defer r.Close()

	for _, name := range tables {
		exists, err := r.Beside(familyOfTable(name), name).Exists()
		missing[name] = !exists && err == nil
	}
	return missing
}

// OpenMasquerade opens the nftables table of that name, of the family inet; "" is "cnikit_masquerade". The first change
// creates the missing parts of the table.
func OpenMasquerade(name string) (*Masquerade, error) {
	t, err := open(unix.NFPROTO_INET, cmp.Or(name, MasqueradeTable))
	if err != nil {
		return nil, err
	}

	t.Needs = "Linux 5.6 with the modules nft_chain_nat and nft_masq"
	t.layOutMasquerade()
	return &Masquerade{t}, nil
}

// Add masquerades the addresses of an attachment. Their prefix lengths determine its network.
// Existing addresses are not an error.
func (m *Masquerade) Add(o Owner, addresses ...netip.Prefix) error {
	m.added = m.sources(o, addresses)
	return m.put(m.added)
}

// DeleteStale ends the masquerading of addresses for the attachments that had them before o.
// See [PortMap.DeleteStale] for gone.
func (m *Masquerade) DeleteStale(o Owner, gone func(Owner) bool, addresses ...netip.Prefix) error {
	isDead := formerOwners(o, gone)
	return m.converge(func() (out, in []element, err error) {
		_, out, err = m.compare(m.sources(o, addresses))
		return slices.DeleteFunc(out, func(e element) bool { return !isDead(e.Comment) }), nil, err
	})
}

// Freed returns the addresses whose masquerading this handle has ended.
func (m *Masquerade) Freed() (addrs []netip.Addr) {
	for _, e := range m.removed {
		addrs = append(addrs, e.source())
	}

	slices.SortFunc(addrs, netip.Addr.Compare)
	return slices.Compact(addrs) // an address has an element for each exempt subnet
}

func (e element) source() netip.Addr {
	addr, _ := netip.AddrFromSlice(e.Key[:len(e.Key)/2])
	return addr
}

// Change is [table.Change]. Then it deletes the unreplied conntrack entries that left with a container's IP before its
// element was added, because they would never be masqueraded.
func (m *Masquerade) Change(lock func() (unlock func(), err error), changes func() error) error {
	if err := m.table.Change(lock, changes); err != nil || len(m.added) == 0 {
		return err
	}

	added := map[netip.Addr]bool{}
	var filters []conntrack.Filter
	for _, e := range m.added {
		if !added[e.source()] {
			filters = append(filters, conntrack.Filter{Src: e.source()})
		}
		added[e.source()] = true
	}
	return deleteFlows(filters, func(f conntrack.Flow) bool {
		return !f.Replied && added[f.From] && f.Reply.Dst == f.Orig.Src
	})
}

// Check returns an error if anything that [Masquerade.Add] wrote is missing.
func (m *Masquerade) Check(o Owner, addresses ...netip.Prefix) error {
	return m.check(m.sources(o, addresses))
}

// Delete ends the masquerading of all addresses of an attachment, even if a reference plugin attached it. An unknown
// attachment is not an error.
func (m *Masquerade) Delete(o Owner) error {
	return errors.Join(m.DeleteOwn(o), m.deleteReferenceMasquerade(o))
}

// layOutMasquerade adds the sets and rules. A stored chain may have the priority srcnat; the next ADD or repair moves
// it.
func (t *table) layOutMasquerade() {
	post := t.Chain("postrouting", nft.NAT(nft.Postrouting, ruleset.PriorityMasquerade))
	for _, f := range ruleset.Families() {
		exempt := "exempt" + f.Name
		multicast := nft.RangeKeys([]Range{RangeOf(f.Multicast)}, f.Multicast.Addr().BitLen())
		t.Sets[exempt] = nft.Set{Type: nft.SetType{Ranges: true}.Of(f.Dest), Keys: multicast}

		// An element has an address and its network. The network contains the address, so that one set serves both lookups.
		sources := t.addSet("sources"+f.Name, rangeKeys, f.Source, f.Dest).Name
		post.Rule("keep it within a network", f.Only(), nft.In(sources, f.Source, f.Dest), nft.Return())
		post.Rule("keep the source of packets to set "+exempt, f.Only(), nft.In(exempt, f.Dest), nft.Return())
		post.Rule("masquerade the rest", f.Only(), nft.In(sources, f.Source, f.Source), nft.Masquerade())
	}
}

// sources returns the elements of an attachment.
func (t *table) sources(o Owner, addresses []netip.Prefix) []element {
	var elements []element
	for _, a := range addresses {
		address := a.Addr().AsSlice()
		network := RangeOf(a)
		first, last := network.First.AsSlice(), network.Last.AsSlice()
		elements = append(elements, element{
			set:     t.sets[ruleset.FamilyOf(a.Addr())],
			Element: nft.Element{Key: slices.Concat(address, first), End: slices.Concat(address, last), Comment: o.comment()},
			probe:   slices.Concat(address, address),
		})
	}
	return elements
}

// Exempt turns masquerading off for packets from an attachment's IP to further subnets of its network. Call it
// after [Masquerade.Add]. The subnets must not overlap each other or the subnet of the address.
func (m *Masquerade) Exempt(o Owner, address netip.Addr, subnets ...netip.Prefix) error {
	if len(subnets) == 0 {
		return nil
	}

	elements := m.sources(o, subnets)
	for i := range elements {
		e := &elements[i]
		copy(e.Key, address.AsSlice())
		copy(e.End, address.AsSlice())
		e.probe = nil // an earlier owner of the address may have had other subnets
	}

	m.added = slices.Concat(m.added, elements)
	return m.put(elements)
}
