package policy

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// The Pod CIDRs let rules match pods that the source has not delivered. They yield two kinds of peer sets, which both
// have ranges with holes:
//
//	all pods:      the Pod CIDRs, without the addresses of the nodes themselves
//	unknown pods:  the Pod CIDRs, without the addresses of nodes and known pods
//
// The holes are a separate peer set, so a starting pod changes one element there, and never a range.

// cidrIndex is the part of an index that holds the Pod CIDRs.
type cidrIndex struct {
	cidrs    map[netip.Prefix]*PodCIDR
	cidrsOf  map[string][]*PodCIDR // by node
	lengths  []int                 // every prefix length seen so far; a network has only a few
	reserved int                   // the number of reserved addresses

	merged  *podRanges // nil after a change
	drafted *podRanges // the ranges that the drafts were built with; nil if no draft uses them
}

func newCIDRIndex() cidrIndex {
	return cidrIndex{cidrs: map[netip.Prefix]*PodCIDR{}, cidrsOf: map[string][]*PodCIDR{}}
}

// podRanges are the merged Pod CIDRs.
type podRanges struct {
	sure, doubtful []nft.Range // the Pod CIDRs with and without a node
	possible       []nft.Range // their union
	digest         string      // goes into set names, because a set of ranges is replaced, never edited
}

func (c PodCIDR) key() netip.Prefix { return c.Prefix.Masked() }

// setPodCIDR adds or replaces a Pod CIDR. It ignores an invalid prefix, and reserved IPs outside the prefix.
func (x *index) setPodCIDR(c PodCIDR) {
	c.Reserved = slices.DeleteFunc(normalize(c.Reserved), func(a netip.Addr) bool { return !c.Prefix.Contains(a) })
	old := x.cidrs[c.key()]
	unchanged := old != nil && old.Node == c.Node && slices.Equal(old.Reserved, c.Reserved)
	if !c.Prefix.IsValid() || unchanged {
		return
	}

	x.deletePodCIDR(c)
	x.cidrs[c.key()] = &c
	x.cidrsOf[c.Node] = append(x.cidrsOf[c.Node], &c)
	x.reserved += len(c.Reserved)
	if !slices.Contains(x.lengths, c.Prefix.Bits()) {
		x.lengths = append(x.lengths, c.Prefix.Bits())
	}
	x.touchPodCIDR(&c)
}

func (x *index) deletePodCIDR(c PodCIDR) {
	old := x.cidrs[c.key()]
	if old == nil {
		return
	}

	delete(x.cidrs, c.key())
	unlist(x.cidrsOf, old, []string{old.Node})
	x.reserved -= len(old.Reserved)
	x.touchPodCIDR(old)
}

func (x *index) replacePodCIDRs(all []PodCIDR) {
	replace(x.cidrs, all, PodCIDR.key, x.setPodCIDR, x.deletePodCIDR)
}

// reservingCIDR returns a Pod CIDR that reserves the address for its node, or nil.
func (x *index) reservingCIDR(a netip.Addr) *PodCIDR {
	for _, bits := range x.lengths {
		c := x.cidrs[netip.PrefixFrom(a, bits).Masked()]
		if c != nil && slices.Contains(c.Reserved, a) {
			return c
		}
	}
	return nil
}

// touchPodCIDR records that a Pod CIDR was added or removed.
func (x *index) touchPodCIDR(c *PodCIDR) {
	x.merged = nil
	x.noteCostChange()
	x.markDirty(c.Reserved...)
	if n := x.listedNodes[c.Node]; n != nil {
		x.setNode(*n) // the reserved IPs count as node addresses
	}
}

// ranges merges the Pod CIDRs on demand, because most policies do not need them.
func (x *index) ranges() *podRanges {
	if x.merged != nil {
		return x.merged
	}

	var doubtful []nft.Range
	sure := make([]nft.Range, 0, len(x.cidrs))
	for prefix, c := range x.cidrs {
		if c.Node == "" {
			doubtful = append(doubtful, nft.RangeOf(prefix))
		} else {
			sure = append(sure, nft.RangeOf(prefix))
		}
	}

	sure, doubtful = nft.Merge(sure), nft.Merge(doubtful)
	digest := nameFor("", fmt.Sprint(sure, doubtful))
	possible := nft.Merge(slices.Concat(sure, doubtful))
	x.merged = &podRanges{sure: sure, doubtful: doubtful, possible: possible, digest: digest}
	return x.merged
}

// rangesForDraft is like ranges, but also records that a draft depends on the result.
func (x *index) rangesForDraft() *podRanges {
	x.drafted = x.ranges()
	return x.drafted
}

// invalidateDrafts drops all drafts if any of them was built with Pod CIDRs that have since changed.
func (x *index) invalidateDrafts() {
	if x.drafted != nil && x.drafted.digest != x.ranges().digest {
		x.drafts, x.clusterDrafts = nil, nil
		x.drafted = nil
		x.stale = true
	}
}

// isUnknownPod reports whether an address is in a Pod CIDR, and has no known owner.
func (x *index) isUnknownPod(a netip.Addr) bool {
	return nft.Covers(x.ranges().possible, a) && !x.isHole(knownAddresses, a)
}

// holes names a peer set whose addresses are excluded from a set of ranges.
type holes string

const (
	nodeAddresses  holes = "reserved" // the reserved addresses, unless a pod has one
	knownAddresses holes = "known"    // the IPs of known pods and nodes
)

func (x *index) isHole(kind holes, a netip.Addr) bool {
	namespace, pod := x.owner(a)
	isPod := namespace != "" || pod != nil
	if kind == nodeAddresses {
		return !isPod && x.reservingCIDR(a) != nil
	}
	return isPod || x.reservingCIDR(a) != nil || x.nodesAt[a] != nil
}

// holeCandidates returns the addresses that may be holes. It can contain duplicates.
func (x *index) holeCandidates(kind holes) []netip.Addr {
	all := make([]netip.Addr, 0, x.countHoles(kind))
	for _, c := range x.cidrs {
		all = append(all, c.Reserved...)
	}
	if kind == knownAddresses {
		all = slices.AppendSeq(all, maps.Keys(x.nodesAt))
		all = slices.AppendSeq(all, maps.Keys(x.podsAt))
	}
	return all
}

// countHoles returns an upper bound for the number of holes; 0 for the kind "".
func (x *index) countHoles(kind holes) int {
	switch kind {
	case nodeAddresses:
		return x.reserved
	case knownAddresses:
		return x.reserved + len(x.nodesAt) + x.addresses
	}
	return 0
}

// selectsAllPods reports whether a peer matches each pod, whatever its labels.
func (p Peer) selectsAllPods() bool {
	return p.Namespaces != nil && len(*p.Namespaces)+len(p.Pods) == 0
}

// hasAllPods reports whether a query selects all pods, and the Pod CIDRs can stand in for them.
func (d *draft) hasAllPods(q query) bool {
	return slices.ContainsFunc(q.peers, Peer.selectsAllPods) && len(d.ranges().sure) > 0
}

// podSets adds the peer sets that together cover the pods of a query, and returns their names.
func (d *draft) podSets(q query) []string {
	if !d.hasAllPods(q) {
		return []string{d.addQuery("pods", q)}
	}

	// "All pods" is the Pod CIDRs, plus the known pods outside them.
	others := &query{peers: []Peer{{Namespaces: &Selector{}}}, scope: min(q.scope, sure), outside: d.ranges().sure}
	role := fmt.Sprint("other_pods", others.scope)
	return append(d.rangeSets("all_pods", d.ranges().sure, nodeAddresses),
		d.addSet("pods", role+d.ranges().digest, &peerSet{query: others, role: role}))
}

// rangeSets adds a peer set of ranges and the set of its holes. It returns the former's name, or nil without ranges.
func (d *draft) rangeSets(role string, spans []nft.Range, without holes) []string {
	if len(spans) == 0 {
		return nil
	}
	d.sets[string(without)] = &peerSet{query: &query{holes: without}}
	return []string{d.addSet(role, d.ranges().digest, &peerSet{spans: spans, without: without, role: role})}
}
