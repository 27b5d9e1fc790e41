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
// The holes are a peer set of their own, so a pod that starts changes one element there, and never a range.

// cidrIndex is the part of an index with the Pod CIDRs.
type cidrIndex struct {
	cidrs    map[netip.Prefix]*PodCIDR
	cidrsOf  map[string][]*PodCIDR // by node
	lengths  []int                 // of all prefixes so far; a network has only a few
	reserved int                   // the number of reserved addresses

	merged  *podRanges // nil after a change
	drafted *podRanges // as the drafts contain them; nil if none does
}

func newCIDRIndex() cidrIndex {
	return cidrIndex{cidrs: map[netip.Prefix]*PodCIDR{}, cidrsOf: map[string][]*PodCIDR{}}
}

// podRanges are the merged Pod CIDRs.
type podRanges struct {
	sure, doubtful []nft.Range // with and without a node
	possible       []nft.Range // both
	digest         string      // for the names of their peer sets, because ranges never change in the kernel
}

func (c PodCIDR) key() netip.Prefix { return c.Prefix.Masked() }

func (x *index) setPodCIDR(c PodCIDR) {
	c.Reserved = slices.DeleteFunc(normalize(c.Reserved), func(a netip.Addr) bool { return !c.Prefix.Contains(a) })
	old := x.cidrs[c.key()]
	if !c.Prefix.IsValid() || old != nil && old.Node == c.Node && slices.Equal(old.Reserved, c.Reserved) {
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

// reserving returns a Pod CIDR that has reserved an address, or nil.
func (x *index) reserving(a netip.Addr) *PodCIDR {
	for _, bits := range x.lengths {
		c := x.cidrs[netip.PrefixFrom(a, bits).Masked()]
		if c != nil && slices.Contains(c.Reserved, a) {
			return c
		}
	}
	return nil
}

// touchPodCIDR records that a Pod CIDR has come or gone.
func (x *index) touchPodCIDR(c *PodCIDR) {
	x.merged = nil
	x.noteCostChange()
	x.markDirty(c.Reserved...)
	if n := x.listedNodes[c.Node]; n != nil {
		x.setNode(*n)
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
	x.merged = &podRanges{sure, doubtful, nft.Merge(slices.Concat(sure, doubtful)), digest}
	return x.merged
}

// rangesForDraft is ranges, and notes that a draft depends on them.
func (x *index) rangesForDraft() *podRanges {
	x.drafted = x.ranges()
	return x.drafted
}

// outdateDrafts drops the drafts if one of them contains ranges that have changed.
func (x *index) outdateDrafts() {
	if x.drafted != nil && x.drafted.digest != x.ranges().digest {
		x.drafts, x.clusterDrafts, x.drafted, x.stale = nil, nil, nil, true
	}
}

// isUnknownPod reports whether an address is in a Pod CIDR, and has no known owner.
func (x *index) isUnknownPod(a netip.Addr) bool {
	return nft.Covers(x.ranges().possible, a) && !x.isHole(knownAddresses, a)
}

// holes names a peer set with the addresses that some ranges lack.
type holes string

const (
	nodeAddresses  holes = "reserved" // the reserved addresses, unless a pod has one
	knownAddresses holes = "known"    // those of pods and nodes
)

func (x *index) isHole(kind holes, a netip.Addr) bool {
	namespace, pod := x.owner(a)
	isPod := namespace != "" || pod != nil
	if kind == nodeAddresses {
		return !isPod && x.reserving(a) != nil
	}
	return isPod || x.reserving(a) != nil || x.nodesAt[a] != nil
}

// holeCandidates returns the addresses that may be holes, some of them twice.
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

// hasAllPods reports whether a query selects all pods, and the Pod CIDRs can stand for them.
func (d *draft) hasAllPods(q query) bool {
	return slices.ContainsFunc(q.peers, Peer.selectsAllPods) && len(d.ranges().sure) > 0
}

// podSets returns the peer sets that together have the pods of a query.
func (d *draft) podSets(q query) []string {
	if !d.hasAllPods(q) {
		return []string{d.addQuery("pods", q)}
	}
	others := &query{peers: []Peer{{Namespaces: &Selector{}}}, scope: min(q.scope, sure), outside: d.ranges().sure}
	role := fmt.Sprint("other_pods", others.scope)
	return append(d.rangeSets("all_pods", d.ranges().sure, nodeAddresses),
		d.addSet("pods", role+d.ranges().digest, &peerSet{query: others, role: role}))
}

// rangeSets returns the peer set for some of the ranges, unless these are empty.
func (d *draft) rangeSets(role string, spans []nft.Range, without holes) []string {
	if len(spans) == 0 {
		return nil
	}
	d.sets[string(without)] = &peerSet{query: &query{holes: without}}
	return []string{d.addSet(role, d.ranges().digest, &peerSet{spans: spans, without: without, role: role})}
}
