package nft

import (
	"maps"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Read returns the content of the table. Its rules can be compared, but not written. A missing table is not an error.
func (c *Conn) Read() (Table, error) {
	header, err := c.Header()
	if !header.Exists {
		return Table{}, err
	}

	t := Table{Active: !header.Dormant, Counters: map[string]bool{}}
	if t.Sets, err = c.readSets(); err != nil {
		return Table{}, err
	}

	counters, err := c.Counters()
	if err != nil {
		return Table{}, err
	}
	for name := range counters {
		t.Counters[name] = true
	}

	var targets []string
	for _, s := range t.Sets {
		for i := 0; s.Type.Jumps && i < len(s.Keys); i++ {
			targets = append(targets, s.Keys[i].Jump)
		}
	}
	if t.Chains, err = c.readChains(targets...); err != nil {
		return Table{}, err
	}
	return t, nil
}

// readChains returns all chains with their rules. The expected names spare a search for chains without rules.
func (c *Conn) readChains(expected ...string) (map[string]Chain, error) {
	rules, err := c.Rules("")
	if err != nil {
		return nil, err
	}

	for _, r := range rules {
		expected = append(expected, r.Chain)
	}
	chains, err := c.Chains(expected...)
	if err != nil {
		return nil, err
	}

	for _, r := range rules {
		chain := chains[r.Chain]
		chain.Rules = append(chain.Rules, Rule{Comment: r.Comment, digest: r.digest})
		chains[r.Chain] = chain
	}
	return chains, nil
}

// readSets returns the table's named sets. It omits the elements of dynamic sets, which packets fill.
func (c *Conn) readSets() (map[string]Set, error) {
	listed, err := c.List(unix.NFT_MSG_GETSET)
	if err != nil {
		return nil, err
	}

	sets := map[string]Set{}
	for _, s := range listed {
		if isAnonymous(s.Attrs) {
			continue
		}
		name := s.Get(unix.NFTA_SET_NAME).Text()
		if IsDynamic(s.Attrs) {
			sets[name] = Set{Type: decodeSetType(s.Attrs)}
			continue
		}

		lists, err := c.List(unix.NFT_MSG_GETSETELEM, setName(name))
		if err != nil {
			return nil, err
		}

		keys := make([]Key, 0, countElements(lists))
		comments := map[string]string{}
		for element := range eachElement(lists) {
			e := decodeElement(element)
			keys = append(keys, Key{string(e.Key), e.Behind, e.Counts, e.Jump})
			if e.Comment != "" {
				comments[string(e.Key)] = e.Comment
			}
		}
		slices.SortFunc(keys, Key.Compare)
		sets[name] = Set{Type: decodeSetType(s.Attrs), Keys: keys, Comments: comments}
	}
	return sets, nil
}

// Update writes the difference between two contents of the table. It replaces the whole table if from is not active, or
// has another type for a set, or a chain that drops by its policy. Either changes the verdicts in one transaction.
// After an error, the table may have new sets that no rule uses.
func (c *Conn) Update(from, to Table) error {
	if !from.canUpdateTo(to) {
		return c.replace(to)
	}

	from, err := c.addRangeSets(from, to)
	if err != nil {
		return err
	}

	b := c.Batch()
	b.create(from, to)
	b.fill(from, to)
	b.prune(from, to)
	return b.Commit()
}

// replace deletes the table and writes it again, in one transaction.
func (c *Conn) replace(to Table) error {
	b := c.Batch()
	b.add(unix.NFT_MSG_NEWTABLE, unix.NLM_F_CREATE) // so that the table exists for the deletion
	b.DeleteTable()
	b.Declare(to)
	return b.Commit()
}

// addRangeSets writes the new sets of ranges in a transaction of their own, and returns from with these sets.
//
// Some kernels, such as 6.18.44, show packets the ranges of a transaction only at the end of its commit, when its rules
// are already in force. A new rule would find a new set empty until then, and let pass what it should drop.
func (c *Conn) addRangeSets(from, to Table) (Table, error) {
	b := c.Batch()
	sets := make(map[string]Set, len(from.Sets))
	maps.Copy(sets, from.Sets)

	for name, s := range to.Sets {
		isMap := s.Type.Jumps || s.Type.Counts // its values may not exist yet
		if _, exists := from.Sets[name]; exists || !s.Type.Ranges || isMap {
			continue
		}

		b.addSet(unix.NLM_F_EXCL, name, s.Type)
		b.AddElements(name, elementsOf(s.Keys, s.Comments)...)
		sets[name] = s
	}

	from.Sets = sets
	return from, b.Commit()
}

// canUpdateTo reports whether the table can be changed in place.
func (t Table) canUpdateTo(to Table) bool {
	for name, have := range t.Chains {
		if _, ok := to.Chains[name]; ok && have.Drops {
			return false
		}
	}
	for name, have := range t.Sets {
		if want, ok := to.Sets[name]; ok && want.Type != have.Type {
			return false
		}
	}
	return t.Active
}

// create creates the new counters, chains and sets. The kernel cannot change the hook of a chain, so such a chain is
// replaced. Of two hooks with the same priority the later one runs first, so their order must not vary.
func (b *Batch) create(from, to Table) {
	b.addCounters(from, to)

	for _, name := range slices.Sorted(maps.Keys(to.Chains)) {
		hook := to.Chains[name].Hook
		switch have, exists := from.Chains[name]; {
		case !exists:
			b.addChain(unix.NLM_F_EXCL, name, hook)
		case have.Hook != hook:
			b.DeleteChain(name)
			b.addChain(unix.NLM_F_EXCL, name, hook)
		}
	}

	for name, s := range to.Sets {
		if _, ok := from.Sets[name]; !ok {
			b.addSet(unix.NLM_F_EXCL, name, s.Type)
		}
	}
}

// fill writes the keys and the rules that differ.
func (b *Batch) fill(from, to Table) {
	for name, want := range to.Sets {
		have := from.Sets[name]
		if have.equal(want) {
			continue
		}

		// The ends of a range cannot change separately, nor can a comment.
		if len(have.Keys) > 0 && (want.Type.Ranges || have.changesComment(want)) {
			b.FlushSet(name)
			have.Keys = nil
		}

		removed, added := difference(have.Keys, want.Keys)
		b.DeleteElements(name, elementsOf(removed, nil)...)
		b.AddElements(name, elementsOf(added, want.Comments)...)
	}

	for name, want := range to.Chains {
		if !from.Chains[name].equal(want) {
			b.setRules(name, want.Rules)
		}
	}
}

// prune deletes the unwanted objects. Rules refer to sets, and both refer to chains.
func (b *Batch) prune(from, to Table) {
	var chains []string
	for name := range from.Chains {
		if _, ok := to.Chains[name]; !ok {
			chains = append(chains, name)
			b.setRules(name, nil)
		}
	}

	for name, s := range from.Sets {
		if _, ok := to.Sets[name]; ok {
			continue
		}
		if s.Type.Counts { // before Linux 6.4, the counters of a deleted map stay in use until the commit
			b.FlushSet(name)
		}
		b.add(unix.NFT_MSG_DELSET, 0, setName(name))
	}

	for name := range from.Counters {
		if !to.Counters[name] {
			b.add(unix.NFT_MSG_DELOBJ, 0, counterNamed(name))
		}
	}

	for _, name := range chains {
		b.add(unix.NFT_MSG_DELCHAIN, 0, nlmsg.Text(unix.NFTA_CHAIN_NAME, name))
	}
}
