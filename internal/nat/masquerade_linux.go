package nat

import (
	"errors"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// Masquerade replaces the source address of packets that leave a network by the address of the interface through which they
// leave the node. Packets to the network itself and to multicast groups are not changed.
type Masquerade struct{ *table }

const masqueradeTable, macsTable = "cnikit_masquerade", "cnikit_macs"

// WithoutPairTables reports whether the namespace of the calling thread certainly has neither the default table of [Masquerade] nor
// the table of [SourceMACs]. It is cheaper than opening them.
func WithoutPairTables() bool {
	masquerade, err := nft.ReadTable(nil, unix.NFPROTO_INET, masqueradeTable)
	if err != nil {
		return false
	}
	defer masquerade.Close()
	return !slices.ContainsFunc([]*nft.Reader{masquerade, masquerade.Beside(unix.NFPROTO_BRIDGE, macsTable)}, func(r *nft.Reader) bool {
		exists, err := r.Exists()
		return exists || err != nil
	})
}

// OpenMasquerade opens the nftables table of that name, of the family inet; "" is "cnikit_masquerade". The first change
// creates the missing parts of the table.
func OpenMasquerade(name string) (*Masquerade, error) {
	if name == "" {
		name = masqueradeTable
	}
	t, err := open(nftables.TableFamilyINet, name)
	if err != nil {
		return nil, err
	}
	t.masquerade()
	return &Masquerade{t}, nil
}

// Add masquerades the addresses of an attachment. Their prefix lengths determine its network. Existing addresses are not an
// error.
func (m *Masquerade) Add(o Owner, addresses ...netip.Prefix) error {
	return m.put(m.sources(o, addresses))
}

// Check returns an error when a part of the result of [Masquerade.Add] is missing.
func (m *Masquerade) Check(o Owner, addresses ...netip.Prefix) error {
	return m.check(m.sources(o, addresses))
}

// Delete ends the masquerading of all addresses of an attachment, even if a reference plugin attached it. An unknown
// attachment is not an error.
func (m *Masquerade) Delete(o Owner) error {
	return errors.Join(m.table.Delete(o), m.referenceMasquerade(o))
}

// DeleteOwn is Delete for an attachment that no reference plugin created. It does not run iptables.
func (m *Masquerade) DeleteOwn(o Owner) error { return m.table.Delete(o) }

// masquerade adds the sets and rules.
func (t *table) masquerade() {
	post := t.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource)
	for _, f := range families() {
		exempt := &nftables.Set{Table: t.Table, Name: "exempt" + f.name, KeyType: f.address, Interval: true}
		// An element has an address and its network. The network contains the address, so that one set serves both look-ups.
		sources := t.set("sources"+f.name, "sources"+f.name, true, f.address, f.address)
		t.common = append(t.common, fixed{exempt, f.intervals(f.multicast)})
		post.rule("keep it within a network", f.only(), in(sources.Set, f.source, f.dest), decide(expr.VerdictReturn))
		post.masquerade(f, in(sources.Set, f.source, f.source), exempt)
	}
}

// masquerade adds rules for packets from some sources, except to destinations in some sets.
func (c *chain) masquerade(f family, sources []expr.Any, exempt ...*nftables.Set) {
	for _, set := range exempt {
		c.rule("keep the source of packets to set "+set.Name, f.only(), in(set, f.dest), decide(expr.VerdictReturn))
	}
	c.rule("masquerade the rest", f.only(), sources, &expr.Masq{})
}

// sources returns the elements of an attachment.
func (t *table) sources(o Owner, addresses []netip.Prefix) []element {
	var elements []element
	for _, a := range addresses {
		address := a.Addr().AsSlice()
		first, last := bounds(a)
		elements = append(elements, element{
			set:    t.sets[familyOf(a.Addr())],
			Member: nft.Member{Key: slices.Concat(address, first), End: slices.Concat(address, last), Comment: o.comment()},
			probe:  slices.Concat(address, address),
		})
	}
	return elements
}
