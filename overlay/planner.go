package overlay

import (
	"maps"
	"net/netip"
	"slices"
	"strings"
)

// Planning turns the nodes of a source into a topology in five steps:
//
//  1. The nodeIndex (nodeindex.go) stores the nodes by name, and fills values that the source has lost from the last
//     known ones.
//  2. The parser (node.go) checks each node by itself, and makes it a candidate.
//  3. Admission (admission.go) settles conflicts over names, UIDs, MACs, addresses and Pod CIDRs: the older node wins,
//     so all hosts reach the same verdicts. The claims (claims.go) are its index of who uses which value.
//  4. The hostSide (host.go, site.go) applies the facts of this host: its address family, its site behind NAT, its
//     routes, and whether a peer is direct or tunneled.
//  5. The current topology (current.go) takes the results, and yields the change for the backend.
//
// [Plan] runs steps 2 to 4 once for all nodes. A [Tracker] runs all five, and its planner repeats them only for the
// nodes that a change affects. Property tests check that both agree.

// A planner has the result of [Plan] for a changing set of nodes. A verdict depends only on older nodes with the same
// values, so a change affects the node itself, and then the younger nodes that share a value with a node whose verdict
// has changed.
type planner struct {
	parser  parser
	claims  *claims
	waiting []*candidate        // candidates that need a verdict, oldest first
	touched map[string]struct{} // names with a new verdict
	host    *hostSide           // used for the last results; nil means that all results are out of date
}

// A result is the part of a topology for one name.
type result struct {
	name     string
	peer     *Peer // nil: absent or unusable
	problems []Problem
}

func newPlanner(mac func(uid string) MAC) *planner {
	return &planner{parser: newParser(mac), claims: newClaims(), touched: map[string]struct{}{}}
}

// change replaces the nodes under the given names, and deletes a name that has none. It retains the slices.
func (p *planner) change(nodes map[string][]Node, policy AddressPolicy) {
	var added, removed, affected []*candidate
	for name, namesakes := range nodes {
		p.touched[name] = struct{}{}
		removed = append(removed, p.claims.names[name]...)
		for i := range namesakes {
			added = append(added, p.parser.parse(&namesakes[i], policy))
		}
	}

	slices.SortFunc(removed, byAge)
	for _, c := range slices.Backward(removed) { // so that most removals truncate
		p.claims.set(c, false) // remove
	}

	// Younger nodes may now get the values that a removed node held.
	seen := map[listID]bool{}
	for _, c := range removed {
		if !c.rejected {
			affected = append(affected, p.claims.youngerRivals(c, seen)...)
		}
	}

	slices.SortFunc(added, byAge) // so that most insertions append
	for _, c := range added {
		p.claims.addLengths(c)
		p.claims.set(c, true) // add
	}

	p.waiting = added
	p.enqueue(affected)
	p.evaluateWaiting()
}

// enqueue adds candidates to the waiting ones.
func (p *planner) enqueue(cs []*candidate) {
	for _, c := range cs {
		if i, found := slices.BinarySearchFunc(p.waiting, c, byAge); !found {
			p.waiting = slices.Insert(p.waiting, i, c)
		}
	}
}

// evaluateWaiting evaluates the waiting candidates. It goes oldest first, so each is evaluated only once.
func (p *planner) evaluateWaiting() {
	seen := map[listID]bool{}
	p.claims.losers = map[listID]int{}
	for len(p.waiting) > 0 {
		c := p.waiting[0]
		p.waiting = p.waiting[1:]
		before := c.verdict
		p.claims.evaluate(c)
		p.touched[c.Name] = struct{}{}

		admissionChanged := c.rejected != before.rejected
		stillAdmitted := !c.rejected && !before.rejected
		valuesChanged := stillAdmitted && (!c.Peer.Equal(before.Peer) || c.position != before.position)
		if admissionChanged || valuesChanged {
			p.enqueue(p.claims.youngerRivals(c, seen))
		}
	}

	p.waiting, p.claims.losers = nil, nil
}

// results returns the results that may have changed since the last call, sorted by name. If the input has changed,
// the caller must have set p.host to nil.
func (p *planner) results(v planInput, inUse map[netip.Prefix]bool) []result {
	own := v.local.NodeName
	if _, touched := p.touched[own]; touched || p.host == nil {
		p.host = newHostSide(v, p.claims.names[own], inUse)
		for name := range p.claims.names {
			p.touched[name] = struct{}{}
		}
	}
	p.touched[own] = struct{}{} // its problems may name other nodes

	results := make([]result, 0, len(p.touched))
	for name := range p.touched {
		results = append(results, p.result(name))
	}
	p.touched = map[string]struct{}{} // a new map, because a large map does not shrink

	slices.SortFunc(results, func(a, b result) int { return strings.Compare(a.name, b.name) })
	return results
}

// result returns the peer that this host uses for a name, and the problems of all nodes with that name.
func (p *planner) result(name string) result {
	r := result{name: name}
	namesakes := p.claims.names[name]
	for _, c := range namesakes {
		v := p.host.resolve(c)
		r.problems = append(r.problems, v.problems...)
		if !v.rejected {
			peer := v.Peer // a pointer into v would keep the whole verdict in memory
			r.peer = &peer
		}
	}

	if len(namesakes) == 0 && name == p.host.local.NodeName {
		r.problems = []Problem{unknownSelf(name, slices.Collect(maps.Keys(p.claims.names)))}
	}
	return r
}
