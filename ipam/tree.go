package ipam

import (
	"math/rand/v2"
	"net/netip"
)

// tree is a set of addresses in order, stored as disjoint runs in a treap: operations cost the
// logarithm of the number of runs, and consecutive addresses are one run. The zero tree is
// empty.
type tree struct{ root *run }

// run is a node: the addresses from first to last, with the subtree below it.
type run struct {
	first, last netip.Addr

	priority    uint64 // at least the priority of the children
	left, right *run
	size        uint64 // addresses in the subtree
}

// updateSize recomputes size after a change to r or its subtree, and returns r.
func (r *run) updateSize() *run {
	r.size = count(r.first, r.last)
	for _, child := range []*run{r.left, r.right} {
		if child != nil {
			r.size += child.size
		}
	}
	return r
}

// split divides a subtree into the runs that begin before addr and the rest.
func split(r *run, addr netip.Addr) (below, others *run) {
	if r == nil {
		return nil, nil
	}
	if r.first.Less(addr) {
		r.right, others = split(r.right, addr)
		return r.updateSize(), others
	}
	below, r.left = split(r.left, addr)
	return below, r.updateSize()
}

// join is the reverse of split: all of a lies before all of b.
func join(a, b *run) *run {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	case a.priority >= b.priority:
		a.right = join(a.right, b)
		return a.updateSize()
	default:
		b.left = join(a, b.left)
		return b.updateSize()
	}
}

// floor returns the last run that begins at or before addr, or nil.
func (t *tree) floor(addr netip.Addr) (found *run) {
	for r := t.root; r != nil; {
		if addr.Less(r.first) {
			r = r.left
		} else {
			found, r = r, r.right
		}
	}
	return found
}

// holder returns the run that contains addr, or nil; nil also for the zero Addr.
func (t *tree) holder(addr netip.Addr) *run {
	if !addr.IsValid() {
		return nil
	}
	if r := t.floor(addr); r != nil && !r.last.Less(addr) {
		return r
	}
	return nil
}

// insert adds a run that does not overlap another one.
func (t *tree) insert(first, last netip.Addr) {
	below, others := split(t.root, first)
	r := &run{first: first, last: last, priority: rand.Uint64()}
	t.root = join(join(below, r.updateSize()), others)
}

// cut removes the run that begins at first.
func (t *tree) cut(first netip.Addr) {
	below, others := split(t.root, first)
	t.root = join(below, withoutFirst(others))
}

func withoutFirst(r *run) *run {
	if r.left == nil {
		return r.right
	}
	r.left = withoutFirst(r.left)
	return r.updateSize()
}

// resize moves the ends of a run of the tree. They must not pass another run.
func (t *tree) resize(r *run, first, last netip.Addr) {
	delta := count(first, last) - count(r.first, r.last) // wraps around if the run shrinks, so adding it subtracts
	for n := t.root; n != r; {
		n.size += delta
		if r.first.Less(n.first) {
			n = n.left
		} else {
			n = n.right
		}
	}

	r.size += delta
	r.first, r.last = first, last
}

// add adds addr to the set and joins it with its neighbors. The set must not contain addr yet.
func (t *tree) add(addr netip.Addr) {
	before, after := t.holder(addr.Prev()), t.holder(addr.Next())
	switch {
	case before == nil && after == nil:
		t.insert(addr, addr)
	case after == nil:
		t.resize(before, before.first, addr)
	case before == nil:
		t.resize(after, addr, after.last)
	default:
		t.cut(after.first)
		t.resize(before, before.first, after.last)
	}
}

// remove takes addr out of the set, if present. Removing it from the middle of a run splits the run.
func (t *tree) remove(addr netip.Addr) {
	r := t.holder(addr)
	switch {
	case r == nil:
	case r.first == r.last:
		t.cut(addr)
	case addr == r.first:
		t.resize(r, addr.Next(), r.last)
	case addr == r.last:
		t.resize(r, r.first, addr.Prev())
	default:
		last := r.last
		t.resize(r, r.first, addr.Prev())
		t.insert(addr.Next(), last)
	}
}

// gap returns the lowest address from addr on that is not in the set; the zero Addr when the
// address family ends first. The runs of the set must be maximal.
func (t *tree) gap(addr netip.Addr) netip.Addr {
	if r := t.holder(addr); r != nil {
		return r.last.Next()
	}
	return addr
}

// count returns the number of addresses of the set from first to last.
func (t *tree) count(first, last netip.Addr) uint64 {
	if last.Less(first) {
		return 0
	}

	n := t.rank(last) - t.rank(first)
	if t.holder(first) != nil {
		n++
	}
	return n
}

// rank returns the number of addresses of the set at or before addr.
func (t *tree) rank(addr netip.Addr) (n uint64) {
	for r := t.root; r != nil; {
		if addr.Less(r.first) {
			r = r.left
			continue
		}

		if r.left != nil {
			n += r.left.size
		}
		n += count(r.first, lower(addr, r.last))
		r = r.right
	}
	return n
}
