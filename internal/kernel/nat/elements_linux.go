package nat

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// An element is a set element of an attachment. It replaces other attachments' elements that match the same packets.
type element struct {
	set *set
	nft.Element

	// probe, if set, is a key that all such conflicting elements match. The cost of finding them then does not depend on
	// the size of the set.
	probe []byte
}

// An identity is the comparable form of an element.
type identity struct {
	set                     *set
	key, end, data, comment string
}

func (e element) identity() identity {
	return identity{e.set, string(e.Key), string(e.End), string(e.Data), e.Comment}
}

func (e element) equal(o element) bool { return e.identity() == o.identity() }

// A slot is a set and the part of a key that cannot be a range. Only elements with the same slot can overlap.
type slot struct {
	set *set
	key string
}

func (e element) slot() slot { return slot{e.set, string(e.Key[e.set.rangeBytes:])} }

// overlaps reports whether a packet could match both elements of a set.
func (e element) overlaps(o element) bool {
	at := 0
	for _, f := range e.set.fields {
		size := f.Size()
		if bytes.Compare(e.Key[at:at+size], o.End[at:at+size]) > 0 ||
			bytes.Compare(o.Key[at:at+size], e.End[at:at+size]) > 0 {
			return false
		}
		at += size
	}
	return true
}

func identities(elements []element) map[identity]bool {
	all := make(map[identity]bool, len(elements))
	for _, e := range elements {
		all[e.identity()] = true
	}
	return all
}

// except returns the elements that are not among the others, each once.
func except(elements, others []element) (rest []element) {
	known := identities(others)
	for _, e := range elements {
		if id := e.identity(); !known[id] {
			rest = append(rest, e)
			known[id] = true
		}
	}
	return rest
}

// overlapIndex finds the elements that overlap another one.
type overlapIndex map[slot][]element

func indexOverlaps(elements []element) overlapIndex {
	all := make(overlapIndex, len(elements))
	for _, e := range elements {
		all[e.slot()] = append(all[e.slot()], e)
	}
	return all
}

func (r overlapIndex) overlapping(e element) (found []element) {
	for _, o := range r[e.slot()] {
		if e.overlaps(o) {
			found = append(found, o)
		}
	}
	return found
}

// DeleteOwn removes all elements of an attachment from the table, but not the rules of the reference plugins. It does
// not run iptables. An unknown attachment is not an error.
func (t *table) DeleteOwn(o Owner) error {
	if err := t.dropRecord(o.comment()); err != nil {
		return err
	}
	return t.remove(o.filter().elements)
}

// GC removes the elements of all attachments of a network, except the valid ones.
func (t *table) GC(network string, valid ...Owner) error {
	isStale := ownersExcept(network, valid)
	if err := t.dropRecords(isStale); err != nil {
		return err
	}
	return t.remove(isStale.elements)
}

// An ownerFilter selects attachments by the comment on their elements.
type ownerFilter func(comment string) bool

func (o ownerFilter) elements(e element) bool { return o(e.Comment) }

// filter selects only this attachment.
func (o Owner) filter() ownerFilter {
	own := o.comment()
	return func(comment string) bool { return comment == own }
}

// ownersExcept selects all attachments of a network except the valid ones, which may be nil.
func ownersExcept(network string, valid []Owner) ownerFilter {
	keep := map[string]bool{}
	prefix := commentPrefix(network)
	for _, o := range valid {
		keep[o.comment()] = true
	}
	return func(comment string) bool { return strings.HasPrefix(comment, prefix) && !keep[comment] }
}

// put adds elements, which takes one transaction for an ordinary container. If the table is missing, damaged or from
// an earlier release, put rewrites it first.
func (t *table) put(elements []element) error {
	if err := t.ensureRules(); err != nil {
		return err
	}

	return t.converge(func() (out, in []element, err error) {
		in, out, err = t.compare(elements)
		return out, in, err
	})
}

// compare returns the elements that the table lacks, and the elements that conflict with them.
func (t *table) compare(elements []element) (missing, inTheWay []element, err error) {
	listed := map[*set]bool{}
	var there []element
	for _, e := range elements {
		var members []nft.Element
		if e.probe != nil {
			members, err = t.Conn.Find(e.set.Name, e.probe)
		} else if !listed[e.set] {
			members, err = t.Conn.Elements(e.set.Name)
			listed[e.set] = true
		}
		if err != nil {
			return nil, nil, err
		}
		there = append(there, fromKernel(e.set, members)...)
	}

	missing = except(elements, there)
	others := indexOverlaps(there)
	for _, e := range missing {
		inTheWay = append(inTheWay, others.overlapping(e)...)
	}
	return missing, except(inTheWay, nil), nil // without duplicates
}

func anySet(*set) bool { return true }

// list returns the elements of some sets.
func (t *table) list(wanted func(*set) bool) (all []element, err error) {
	for _, s := range t.sets {
		if wanted(s) {
			members, err := t.Conn.Elements(s.Name)
			if err != nil {
				return nil, err
			}
			all = append(all, fromKernel(s, members)...)
		}
	}
	return all, nil
}

func fromKernel(s *set, members []nft.Element) []element {
	elements := make([]element, len(members))
	for i, m := range members {
		m.Comment = quotable(m.Comment) // an element that is still in the kernel may have quotes
		elements[i] = element{set: s, Element: m}
	}
	return elements
}

// remove deletes unwanted elements, which takes one transaction for an ordinary container.
func (t *table) remove(unwanted func(element) bool) error {
	return t.converge(func() (out, in []element, err error) {
		all, err := t.list(anySet)
		return slices.DeleteFunc(all, func(e element) bool { return !unwanted(e) }), nil, err
	})
}

// check returns an error that names the missing elements.
func (t *table) check(elements []element) error {
	if err := t.checkRules(); err != nil {
		return err
	}

	missing, _, err := t.compare(elements)
	if err != nil || len(missing) == 0 {
		return err
	}
	return fmt.Errorf("nftables: table %s has lost %d elements of %s, the first in set %s; "+
		"restart the container to get them back",
		t.Conn.Name, len(missing), missing[0].Comment, missing[0].set.Name)
}

// converge is [ruleset.Converge] for the elements of attachments.
func (t *table) converge(plan func() (out, in []element, err error)) error {
	return ruleset.Converge(t.Conn, func() (_, _ []ruleset.Element, _ error) {
		out, in, err := plan()
		t.removed = append(t.removed, out...)
		return forKernel(out), forKernel(in), err
	})
}

func forKernel(elements []element) (all []ruleset.Element) {
	for _, e := range elements {
		if !e.set.Type.Ranges {
			e.End = nil
		}
		all = append(all, ruleset.Element{Set: e.set.Name, Element: e.Element})
	}
	return all
}
