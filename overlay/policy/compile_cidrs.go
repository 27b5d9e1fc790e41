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
	reserved map[netip.Addr][]*PodCIDR

	ranges      podRanges
	rangesStale bool
}

func newCIDRIndex() cidrIndex {
	return cidrIndex{
		cidrs: map[netip.Prefix]*PodCIDR{}, cidrsOf: map[string][]*PodCIDR{}, reserved: map[netip.Addr][]*PodCIDR{},
	}
}

// podRanges are the merged Pod CIDRs.
type podRanges struct {
	sure, doubtful []nft.Range // with and without a node
	possible       []nft.Range // both
	digest         string      // for the names of their peer sets, because ranges never change in the kernel
}

func (x *index) setPodCIDR(c PodCIDR) {
	c.Reserved = normalize(c.Reserved)
	old := x.cidrs[c.Prefix]
	if !c.Prefix.IsValid() || old != nil && old.Node == c.Node && slices.Equal(old.Reserved, c.Reserved) {
		return
	}
	x.deletePodCIDR(c)
	x.cidrs[c.Prefix] = &c
	x.cidrsOf[c.Node] = append(x.cidrsOf[c.Node], &c)
	for _, a := range c.Reserved {
		x.reserved[a] = append(x.reserved[a], &c)
	}
	x.touchPodCIDR(&c)
}

func (x *index) deletePodCIDR(c PodCIDR) {
	old := x.cidrs[c.Prefix]
	if old == nil {
		return
	}
	delete(x.cidrs, c.Prefix)
	unlist(x.cidrsOf, old, []string{old.Node})
	unlist(x.reserved, old, old.Reserved)
	x.touchPodCIDR(old)
}

func (x *index) replacePodCIDRs(all []PodCIDR) {
	replace(x.cidrs, all, func(c PodCIDR) netip.Prefix { return c.Prefix }, x.setPodCIDR, x.deletePodCIDR)
}

// touchPodCIDR records that a Pod CIDR has come or gone.
func (x *index) touchPodCIDR(c *PodCIDR) {
	x.rangesStale = true
	x.noteCostChange()
	x.markDirty(c.Reserved...)
	if n := x.listedNodes[c.Node]; n != nil {
		x.setNode(*n)
	}
}

// updateRanges merges the Pod CIDRs after a change. The drafts contain the ranges, so other ranges need new drafts.
func (x *index) updateRanges() {
	if !x.rangesStale {
		return
	}
	var sure, doubtful []nft.Range
	for prefix, c := range x.cidrs {
		if c.Node == "" {
			doubtful = append(doubtful, nft.RangeOf(prefix))
		} else {
			sure = append(sure, nft.RangeOf(prefix))
		}
	}
	sure, doubtful = nft.Merge(sure), nft.Merge(doubtful)
	if !slices.Equal(sure, x.ranges.sure) || !slices.Equal(doubtful, x.ranges.doubtful) {
		digest := nameFor("", fmt.Sprint(sure, doubtful))
		x.ranges = podRanges{sure, doubtful, nft.Merge(slices.Concat(sure, doubtful)), digest}
		x.drafts, x.clusterDrafts, x.stale = nil, nil, true
	}
	x.rangesStale = false
}

// isUnknownPod reports whether an address is in a Pod CIDR, and has no known owner.
func (x *index) isUnknownPod(a netip.Addr) bool {
	return nft.Covers(x.ranges.possible, a) && !x.isHole(knownAddresses, a)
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
		return !isPod && x.reserved[a] != nil
	}
	return isPod || x.reserved[a] != nil || x.nodesAt[a] != nil
}

// holeCandidates returns the addresses that may be holes, some of them twice.
func (x *index) holeCandidates(kind holes) []netip.Addr {
	all := slices.Collect(maps.Keys(x.reserved))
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
		return len(x.reserved)
	case knownAddresses:
		return len(x.reserved) + len(x.nodesAt) + x.addresses
	}
	return 0
}

// selectsAllPods reports whether a peer matches each pod, whatever its labels.
func (p Peer) selectsAllPods() bool {
	return p.Namespaces != nil && len(*p.Namespaces)+len(p.Pods) == 0
}

// podSets returns the peer sets that together have the pods of a query.
func (d *draft) podSets(q query) []string {
	if len(d.ranges.sure) == 0 || !slices.ContainsFunc(q.peers, Peer.selectsAllPods) {
		return []string{d.addQuery("pods", q)}
	}
	others := &query{peers: []Peer{{Namespaces: &Selector{}}}, scope: min(q.scope, sure), outside: d.ranges.sure}
	role := fmt.Sprint("other_pods", others.scope)
	return append(d.rangeSets("all_pods", d.ranges.sure, nodeAddresses),
		d.addSet("pods", role+d.ranges.digest, &peerSet{query: others, role: role}))
}

// rangeSets returns the peer set for some of the ranges, unless these are empty.
func (d *draft) rangeSets(role string, spans []nft.Range, without holes) []string {
	if len(spans) == 0 {
		return nil
	}
	d.sets[string(without)] = &peerSet{query: &query{holes: without}}
	return []string{d.addSet(role, d.ranges.digest, &peerSet{spans: spans, without: without, role: role})}
}
