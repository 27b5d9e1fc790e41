package wireguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

const guardChain = "postrouting"

// A prefixSet identifies the guard's nftables set for one IP family and one prefix length. It is a hash set of network
// addresses, because the kernel rebuilds an interval set on each change.
type prefixSet struct {
	own    bool
	family int // 4 or 6
	bits   int
}

func setOf(g guarded) prefixSet {
	if g.Prefix.Addr().Is4() {
		return prefixSet{own: g.Own, family: 4, bits: g.Prefix.Bits()}
	}
	return prefixSet{own: g.Own, family: 6, bits: g.Prefix.Bits()}
}

func (s prefixSet) name() string {
	if s.own {
		return fmt.Sprintf("own_ip%d_%d", s.family, s.bits)
	}
	return fmt.Sprintf("pods_ip%d_%d", s.family, s.bits)
}

// parseSetName is the reverse of [prefixSet.name]. ok is false for a name that the guard would not use.
func parseSetName(name string) (s prefixSet, ok bool) {
	if _, err := fmt.Sscanf(name, "pods_ip%d_%d", &s.family, &s.bits); err != nil {
		_, err = fmt.Sscanf(name, "own_ip%d_%d", &s.family, &s.bits)
		s.own = err == nil
	}

	fitsFamily := (s.family == 4 && s.bits <= 32) || (s.family == 6 && s.bits <= 128)
	return s, s.name() == name && s.bits >= 0 && fitsFamily
}

// guard is the store of the nftables table. The sets determine its rules, so the elements are its only keys.
type guard struct {
	kernel *kernel
	table  *nft.Keeper

	// These are only used inside withTable, which serializes access.
	prefixSets map[prefixSet]bool   // the sets in the table
	present    map[guarded]struct{} // their elements
	intact     bool                 // the table has the chain for its sets, and nothing else
}

// withTable calls do with the table, one call at a time, in the namespace of the backend's connection.
func (g *guard) withTable(do func(*nft.Conn) error) error {
	c, err := g.kernel.connect()
	if err != nil {
		return err
	}
	return c.NS().Call(func() error { return g.table.Do(do) })
}

// layout returns the table without elements. The hook follows all routing and DNAT, and precedes masquerading.
func (g *guard) layout(prefixSets map[prefixSet]bool) nft.Table {
	sets := map[string]nft.Set{}
	rules := []nft.Rule{
		nft.NewRule("encrypted", nft.Is(nft.OutLink, nft.LinkName(g.kernel.config.Device)...), nft.Accept()),
	}

	drop := slices.Concat(ruleset.OfNoSegment(nft.OutGroup), nft.Drop())
	byName := func(a, b prefixSet) int { return cmp.Compare(a.name(), b.name()) } // "own" comes first
	for _, s := range slices.SortedFunc(maps.Keys(prefixSets), byName) {
		family := byte(unix.NFPROTO_IPV4)
		field, nextHop := nft.Dest4, nft.NextHop4
		if s.family == 6 {
			family = unix.NFPROTO_IPV6
			field, nextHop = nft.Dest6, nft.NextHop6
		}
		sets[s.name()] = nft.Set{Type: nft.SetType{}.Of(field)}

		match := slices.Concat(nft.Is(nft.Family, family), nft.In(s.name(), field.Prefix(s.bits)))
		if s.own {
			// If the route to a local pod is gone, its packets would follow the default route.
			viaGateway := nft.NotIn(s.name(), nextHop.Prefix(s.bits))
			rules = append(rules, nft.NewRule("no route to the pod", match, viaGateway, drop))
			rules = append(rules, nft.NewRule("pods of this node", match, nft.Accept()))
		} else {
			rules = append(rules, nft.NewRule("never in clear", match, drop))
		}
	}

	chain := nft.Chain{Hook: nft.Filter(nft.Postrouting, 0), Rules: rules}
	return nft.Table{Active: true, Sets: sets, Chains: map[string]nft.Chain{guardChain: chain}}
}

// observe returns the elements that are in force. A damaged table counts as empty, except with ReceiveOnly, where its
// elements must show up so that the table gets removed.
func (g *guard) observe(context.Context) (seen map[guarded]struct{}, err error) {
	err = g.withTable(func(table *nft.Conn) error {
		if err := g.read(table); err != nil {
			return err
		}

		if g.intact || g.kernel.config.ReceiveOnly {
			seen = maps.Clone(g.present)
		}
		return nil
	})
	return seen, err
}

// read records what the table has.
func (g *guard) read(table *nft.Conn) error {
	has, err := table.Read()
	if err != nil {
		return err
	}

	g.prefixSets, g.present = map[prefixSet]bool{}, map[guarded]struct{}{}
	for name, set := range has.Sets {
		if s, ok := parseSetName(name); ok {
			g.recordSet(s, set.Keys)
		}
		has.Sets[name] = nft.Set{Type: set.Type} // without elements, like the layout
	}

	g.intact = has.Equal(g.layout(g.prefixSets))
	return nil
}

// recordSet records a set and its elements. It skips keys that no packet can match.
func (g *guard) recordSet(s prefixSet, keys []nft.Key) {
	g.prefixSets[s] = true
	for _, key := range keys {
		addr, _ := netip.AddrFromSlice([]byte(key.Bytes))
		element := guarded{Prefix: netip.PrefixFrom(addr, s.bits), Own: s.own}
		if isNetwork(element.Prefix) && setOf(element) == s {
			g.present[element] = struct{}{}
		}
	}
}

// write makes all changes in one transaction.
func (g *guard) write(_ context.Context, writes []reconcile.Write[guarded, struct{}]) error {
	if g.kernel.config.ReceiveOnly {
		return g.remove()
	}

	return g.withTable(func(table *nft.Conn) error {
		elements := make([]guarded, len(writes))
		for i, w := range writes {
			elements[i] = w.Key
		}
		if writes[0].Op == reconcile.Remove {
			return g.delete(table.Batch(), elements)
		}

		// Exempt our own Pod CIDRs in the same transaction, or a pod range would drop traffic to local pods.
		return g.add(table.Batch(), append(elements, g.missingOwn()...))
	})
}

// missingOwn returns the elements for this node's Pod CIDRs that the table lacks.
func (g *guard) missingOwn() []guarded { return g.missing(g.kernel.wanted.ownGuard()) }

func (g *guard) missing(elements []guarded) (missing []guarded) {
	for _, e := range elements {
		if _, present := g.present[e]; !present {
			missing = append(missing, e)
		}
	}
	return missing
}

// perTransaction is the size of the engine's batches. A user namespace limits the size of a transaction.
const perTransaction = 1024

// addEarly adds elements ahead of the guard's phase.
func (g *guard) addEarly(elements []guarded) error {
	err := g.withTable(func(table *nft.Conn) error {
		if len(g.missing(elements)) == 0 {
			return nil
		}

		// The table may be unread yet, and add would then replace it.
		if err := g.read(table); err != nil {
			return err
		}

		for chunk := range slices.Chunk(g.missing(elements), perTransaction) {
			if err := g.add(table.Batch(), slices.Concat(chunk, g.missingOwn())); err != nil { // see write
				return err
			}
		}
		return nil
	})
	if errors.Is(err, errors.ErrUnsupported) { // the guard's target reports that the kernel has no nftables
		return nil
	}
	return err
}

// add adds elements to the guard's sets in one transaction, along with any sets and rules that they need.
func (g *guard) add(b *nft.Batch, elements []guarded) error {
	prefixSets := map[prefixSet]bool{}
	maps.Copy(prefixSets, g.prefixSets)
	for _, e := range elements {
		prefixSets[setOf(e)] = true
	}

	// Rebuild a damaged table. Its elements may still be in force, so restore them now rather than in a later batch.
	if !g.intact {
		b.Declare(nft.Table{}) // so that the table exists for the deletion
		b.DeleteTable()
		elements = slices.AppendSeq(elements, maps.Keys(g.present))
	}
	if !g.intact || len(prefixSets) > len(g.prefixSets) {
		b.Declare(g.layout(prefixSets))
	}

	for set, list := range bySet(elements) {
		b.AddElements(set, list...)
	}
	if err := b.Commit(); err != nil {
		return err
	}

	g.prefixSets, g.intact = prefixSets, true
	for _, e := range elements {
		g.present[e] = struct{}{}
	}
	return nil
}

func (g *guard) delete(b *nft.Batch, elements []guarded) error {
	for set, list := range bySet(elements) {
		b.AddElements(set, list...) // a missing element would fail the transaction
		b.DeleteElements(set, list...)
	}
	if err := b.Commit(); err != nil {
		return err
	}

	for _, e := range elements {
		delete(g.present, e)
	}
	return nil
}

func bySet(elements []guarded) map[string][]nft.Element {
	sets := map[string][]nft.Element{}
	for _, e := range elements {
		name := setOf(e).name()
		sets[name] = append(sets[name], nft.Element{Key: e.Prefix.Addr().AsSlice()})
	}
	return sets
}

// exists reports whether the table exists. A kernel without nftables is not an error.
func (g *guard) exists() (exists bool, err error) {
	err = g.withTable(func(table *nft.Conn) error {
		exists, err = table.Exists()
		return err
	})
	if errors.Is(err, errors.ErrUnsupported) {
		return false, nil
	}
	return exists, err
}

// remove deletes the table.
func (g *guard) remove() error {
	if exists, err := g.exists(); !exists {
		return err
	}
	return g.withTable((*nft.Conn).Remove)
}

// watch calls changed after another program may have changed the table, until ctx ends.
func (g *guard) watch(ctx context.Context, c *hostnet.Conn, changed func()) error {
	return c.NS().Call(func() error { return g.table.Watch(ctx, changed) })
}
