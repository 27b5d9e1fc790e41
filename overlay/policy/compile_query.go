package policy

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A query selects pod IPs or node addresses.
type query struct {
	all       bool
	peers     []Peer // without blocks
	namespace string // the policy's namespace, if a peer has no namespace selector
	spans     []nft.Range
	port      Port // if it has a name, the members are pairs of a pod IP and this port's number

	outside []nft.Range // pods in these ranges are omitted
	holes   holes       // if set, the other fields are unused

	// Only cluster policies have these.
	scope scope
	names []string   // port names, for the unresolved scope
	nodes []Selector // if set, the other fields are unused
	expr  *setExpr   // if set, only holds is used; see [index.deriveSet]
	holds bool       // the value that expr has for the members
}

// newQuery returns the query for the peers of a rule. namespace is that of the rule's policy. A rule without peers
// selects all addresses.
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

// selectsNamespace reports whether a peer of the query selects a namespace. A namespace that the source has not
// delivered yet matches only the empty selector.
func (x *index) selectsNamespace(q *query, p Peer, namespace string) bool {
	if p.Namespaces == nil {
		return namespace == q.namespace
	}
	labels, known := x.namespaces[namespace]
	return (known || len(*p.Namespaces) == 0) && p.Namespaces.Matches(labels)
}

// podsInReach returns the pods of the namespaces in which a query may find any. Most peers stay within the namespace
// of their policy.
func (x *index) podsInReach(q *query) namespaced[Pod] {
	if q.all || len(q.spans) > 0 || slices.ContainsFunc(q.peers, func(p Peer) bool { return p.Namespaces != nil }) {
		return x.pods
	}
	return namespaced[Pod]{q.namespace: x.pods[q.namespace]}
}

// A search is a query within one namespace.
type search struct {
	*query
	selectors []Selector // the pod selectors of the peers that select the namespace
	doubts    []Selector // those of cluster policy peers that may select it, because its labels are unknown
}

func (x *index) search(q *query, namespace string) search {
	s := search{query: q}
	for _, p := range q.peers {
		if x.selectsNamespace(q, p, namespace) {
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

// has reports whether the search selects a pod IP. pod is nil if the source has not delivered it.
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

// appendMembers appends the set members for one pod IP, if the search selects it.
func (s search) appendMembers(members []netip.AddrPort, pod *Pod, a netip.Addr) []netip.AddrPort {
	if !s.has(pod, a) {
		return members
	}

	if s.port.Name == "" {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	for _, number := range pod.portNumbers(s.port) {
		members = append(members, netip.AddrPortFrom(a, number))
	}
	return members
}

// appendMembers appends the set members for one address, if the query selects it.
func (x *index) appendMembers(members []netip.AddrPort, q *query, a netip.Addr) []netip.AddrPort {
	if q.holes != "" && x.isHole(q.holes, a) {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	if len(q.nodes) > 0 && slices.ContainsFunc(x.nodesAt[a], q.selectsNode) {
		return append(members, netip.AddrPortFrom(a, 0))
	}

	namespace, pod := x.owner(a)
	if pod == nil && namespace == "" {
		return members
	}
	return x.search(q, namespace).appendMembers(members, pod, a)
}

// fillSet runs a query and returns its peer set.
func (x *index) fillSet(q *query) *peerSet {
	var members []netip.AddrPort
	for namespace, pods := range x.podsInReach(q) {
		s := x.search(q, namespace)
		if s.isEmpty() {
			continue
		}

		for _, pod := range pods {
			for _, a := range pod.Addresses {
				// Only the owner of an IP counts. Attached IPs are added below.
				more := s.appendMembers(members, pod, a)
				if len(more) > len(members) && x.attached[a] == nil && x.podsAt[a][0] == pod {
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

// editSet returns a copy of the peer set with the dirty addresses updated, or g itself if nothing has changed.
func (x *index) editSet(g *peerSet, appendMembers func([]netip.AddrPort, netip.Addr) []netip.AddrPort) *peerSet {
	var parts [][]netip.AddrPort
	done := 0
	for _, a := range x.dirty { // sorted
		from, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(a, 0), netip.AddrPort.Compare)
		to := from
		for to < len(g.members) && g.members[to].Addr() == a {
			to++
		}

		if want := appendMembers(nil, a); !slices.Equal(want, g.members[from:to]) {
			parts = append(parts, g.members[done:from], want)
			done = to
		}
	}

	if parts == nil {
		return g
	}
	return &peerSet{query: g.query, members: slices.Concat(append(parts, g.members[done:])...)}
}
