package policy

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A query selects addresses of pods, or of nodes.
type query struct {
	all       bool
	peers     []Peer // without blocks
	namespace string // of the policy, if a peer refers to it
	spans     []nft.Range
	port      Port // with a name, the query selects this port at each address

	outside []nft.Range // it omits the pods in these ranges
	holes   holes       // in place of all other fields

	// Only cluster policies have these.
	scope scope
	names []string   // of ports, for the scope unresolved
	nodes []Selector // in place of all other fields
	expr  *setExpr   // likewise; see [index.derive]
	holds bool       // the expression, for the members
}

func newQuery(namespace string, peers []Peer) query {
	q := query{all: len(peers) == 0}
	for _, p := range peers {
		if p.Block != nil {
			q.spans = append(q.spans, p.Block.spans()...)
			continue
		}
		q.peers = append(q.peers, p)
		if p.Namespaces == nil {
			q.namespace = namespace
		}
	}
	q.spans = nft.Merge(q.spans)
	return q
}

// reaches reports whether a peer of a query matches a namespace. One that has not arrived yet matches only the
// empty selector.
func (x *index) reaches(q *query, p Peer, namespace string) bool {
	if p.Namespaces == nil {
		return namespace == q.namespace
	}
	labels, known := x.namespaces[namespace]
	return (known || len(*p.Namespaces) == 0) && p.Namespaces.Matches(labels)
}

// A search is a query within one namespace.
type search struct {
	*query
	selectors []Selector // of the peers that reach the namespace
	doubts    []Selector // of the peers of a cluster policy that may reach it
}

func (x *index) search(q *query, namespace string) search {
	s := search{query: q}
	for _, p := range q.peers {
		if x.reaches(q, p, namespace) {
			s.selectors = append(s.selectors, p.Pods)
		} else if q.scope != ofKnownPods && x.matchNamespace(*p.Namespaces, namespace) == maybeMatch {
			s.doubts = append(s.doubts, p.Pods)
		}
	}
	return s
}

// isEmpty reports whether the search cannot find any pod.
func (s search) isEmpty() bool {
	return !s.all && len(s.spans) == 0 && len(s.selectors)+len(s.doubts) == 0
}

// has reports whether the search selects an address of a pod, which is nil if the source has not delivered it.
func (s search) has(pod *Pod, a netip.Addr) bool {
	if nft.Covers(s.outside, a) {
		return false
	}
	if s.scope != ofKnownPods {
		return s.inScope(pod)
	}
	return pod != nil && (s.all || nft.Covers(s.spans, a) ||
		slices.ContainsFunc(s.selectors, func(s Selector) bool { return s.Matches(pod.Labels) }))
}

// appendMembers appends the members that the search has at an address of a pod.
func (s search) appendMembers(members []netip.AddrPort, pod *Pod, a netip.Addr) []netip.AddrPort {
	if !s.has(pod, a) {
		return members
	}
	if s.port.Name == "" {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	for _, number := range pod.numbers(s.port) {
		members = append(members, netip.AddrPortFrom(a, number))
	}
	return members
}

// appendMembers appends the members that a query has at an address.
func (x *index) appendMembers(members []netip.AddrPort, q *query, a netip.Addr) []netip.AddrPort {
	if q.holes != "" && x.isHole(q.holes, a) || len(q.nodes) > 0 && slices.ContainsFunc(x.nodesAt[a], q.selectsNode) {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	namespace, pod := x.owner(a)
	if pod == nil && namespace == "" {
		return members
	}
	return x.search(q, namespace).appendMembers(members, pod, a)
}

// fill returns the peer set of a query.
func (x *index) fill(q *query) *peerSet {
	var members []netip.AddrPort
	for namespace, pods := range x.pods {
		s := x.search(q, namespace)
		if s.isEmpty() {
			continue
		}
		for _, pod := range pods {
			for _, a := range pod.Addresses {
				if more := s.appendMembers(members, pod, a); len(more) > len(members) &&
					x.attached[a] == nil && x.podsAt[a][0] == pod {
					members = more
				}
			}
		}
	}
	for a := range x.attached {
		members = x.appendMembers(members, q, a)
	}
	if len(q.nodes) > 0 {
		for a := range x.nodesAt {
			members = x.appendMembers(members, q, a)
		}
	}
	if q.holes != "" {
		for _, a := range x.holeCandidates(q.holes) {
			members = x.appendMembers(members, q, a)
		}
	}
	slices.SortFunc(members, netip.AddrPort.Compare)
	return &peerSet{query: q, members: slices.Compact(members)}
}

// edit returns a copy of the peer set that is correct at the changed addresses, or g itself if it is.
func (x *index) edit(g *peerSet, appendMembers func([]netip.AddrPort, netip.Addr) []netip.AddrPort) *peerSet {
	var parts [][]netip.AddrPort
	done := 0
	for _, a := range x.dirty { // sorted
		from, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(a, 0), netip.AddrPort.Compare)
		to := from
		for to < len(g.members) && g.members[to].Addr() == a {
			to++
		}
		if want := appendMembers(nil, a); !slices.Equal(want, g.members[from:to]) {
			parts, done = append(parts, g.members[done:from], want), to
		}
	}
	if parts == nil {
		return g
	}
	return &peerSet{query: g.query, members: slices.Concat(append(parts, g.members[done:])...)}
}
