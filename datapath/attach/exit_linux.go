package attach

import (
	"fmt"
	"maps"
	"strings"
)

// checkHandler refuses an entrypoint without its exit handler, because it would let every packet pass.
func (g *Generation) checkHandler(r *record, others records) error {
	handler := g.manifest.Programs[r.program].Handler
	if handler == "" {
		return nil
	}

	for _, other := range others {
		if other.program == handler && r.precedes(other) {
			return nil
		}
	}
	return fmt.Errorf("program %q needs its exit handler %q later in the same list: attach the handler with After or "+
		"without a position, and the program with Before (Clsact: with a lower Priority)", r.program, handler)
}

// precedes reports whether the two points' positions guarantee that r's program runs first.
func (r *record) precedes(other *record) bool {
	if _, ok := r.point.(TailCall); ok {
		return true // we don't know where its callers are attached
	}

	// The part of a key before "+" identifies the list, and the rest the position in it.
	chain, _, _ := strings.Cut(r.key, "+")
	if otherChain, _, _ := strings.Cut(other.key, "+"); chain != otherChain {
		return false
	}
	if filter, ok := r.point.(Clsact); ok {
		return max(filter.Priority, 1) < other.point.(Clsact).Priority
	}

	before, after := anchors(r.point)
	otherBefore, otherAfter := anchors(other.point)
	aroundSameAnchor := before != "" && before == otherAfter
	anchored := before != "" || (after != "" && after != "*")
	otherIsLast := otherBefore == "" && (otherAfter == "" || otherAfter == "*")
	return before == "*" || aroundSameAnchor || (anchored && otherIsLast)
}

// checkRole refuses an exit handler in the place of another program, and the reverse. The handler is switched before
// its entrypoint, so the list would lack one of the two for a moment.
func (g *Generation) checkRole(r *record) error {
	active := g.attachment.find(Active)
	if !active.has(r.key) {
		return nil
	}

	old := active.records[r.key].program
	if old != r.program && (g.manifest.Programs[r.program].IsHandler || active.manifest.Programs[old].IsHandler) {
		return fmt.Errorf(
			`program %q cannot replace %q without a gap, because of the exit handler: use another position, such as After "*"`,
			r.program, old)
	}
	return nil
}

// checkAnchor refuses a new link for an entrypoint if its anchor has moved behind the exit handler.
func (g *Generation) checkAnchor(r *record, l list, entries []entry) error {
	handler := g.manifest.Programs[r.program].Handler
	if handler == "" {
		return nil
	}

	limit := indexOf(entries, g.manifest.Programs[handler].ID)
	if limit < 0 {
		return fmt.Errorf("the exit handler %q is not in the list: attach it first", handler)
	}

	i, err := l.index(entries)
	if i > limit {
		return fmt.Errorf(
			`the anchor of %q comes after its exit handler: attach the anchor first, and the handler with After "*"`, r.program)
	}
	return err
}

// checkRemoval refuses to remove an exit handler that an entrypoint needs.
func (g *Generation) checkRemoval(r *record) error {
	if g.rank(r) != rankHandler {
		return nil
	}

	rest := maps.Clone(g.records)
	delete(rest, r.key)
	for _, other := range rest {
		if other.precedes(r) && g.checkHandler(other, rest) != nil {
			return &PointError{r.point, fmt.Errorf("it has the exit handler of %v: remove that point first", other.point)}
		}
	}
	return nil
}
