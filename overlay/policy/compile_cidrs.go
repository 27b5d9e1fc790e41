package policy

import "net/netip"

// cidrIndex is the part of an index with the Pod CIDRs.
type cidrIndex struct {
	cidrs map[netip.Prefix]*PodCIDR
}

func newCIDRIndex() cidrIndex { return cidrIndex{cidrs: map[netip.Prefix]*PodCIDR{}} }

func (x *index) setPodCIDR(c PodCIDR) { x.cidrs[c.Prefix] = &c }

func (x *index) deletePodCIDR(c PodCIDR) { delete(x.cidrs, c.Prefix) }

func (x *index) replacePodCIDRs(all []PodCIDR) {
	replace(x.cidrs, all, func(c PodCIDR) netip.Prefix { return c.Prefix }, x.setPodCIDR, x.deletePodCIDR)
}
