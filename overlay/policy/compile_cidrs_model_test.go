package policy

import (
	"maps"
	"net/netip"
	"slices"
)

func withCIDRs(c *Config) { c.PodCIDRs = true }

// emptyCluster makes enforcerOf take cluster policies, and optionally Pod CIDRs.
func emptyCluster(cidrs bool) Cluster {
	c := Cluster{ClusterPolicies: []ClusterPolicy{}}
	if cidrs {
		c.PodCIDRs = []PodCIDR{}
	}
	return c
}

// stepCIDRs changes a Pod CIDR. The ranges may overlap, and a pod may have a reserved address.
func (m *model) stepCIDRs(sink Sink) {
	family := m.IntN(2)
	a := addressesOf(m.IntN(hosts))[family]
	c := PodCIDR{
		Prefix: netip.PrefixFrom(a, a.BitLen()-pick(m, 1, 8, 8)).Masked(), Node: pick(m, "", "a", "b", "c", "d"),
		Reserved: some(m, 1, func() netip.Addr { return a }),
	}
	deliver(m, m.cidrs, c.Prefix.String(), c, sink.PodCIDRs)
}

func (m *model) anyCIDR(matches func(PodCIDR) bool) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(m.cidrs)), matches)
}

func (m *model) isOfNode(n Node, a netip.Addr) bool {
	return slices.Contains(n.Addresses, a) ||
		m.anyCIDR(func(c PodCIDR) bool { return c.Node == n.Name && slices.Contains(c.Reserved, a) })
}

// isInPodCIDR says whether an address is a pod by the Pod CIDRs alone.
func (m *model) isInPodCIDR(a netip.Addr) match {
	switch {
	case m.anyCIDR(func(c PodCIDR) bool { return slices.Contains(c.Reserved, a) }):
		return noMatch
	case m.anyCIDR(func(c PodCIDR) bool { return c.Node != "" && c.Prefix.Contains(a) }):
		return fullMatch
	case m.anyCIDR(func(c PodCIDR) bool { return c.Prefix.Contains(a) }):
		return maybeMatch
	}
	return noMatch
}

func (m *model) isUnknownPod(a netip.Addr) bool {
	return m.isInPodCIDR(a) != noMatch && m.owner(a).Name == "" &&
		!slices.ContainsFunc(m.cluster().Nodes, func(n Node) bool { return m.isOfNode(n, a) })
}

// matchByCIDR compares a peer that selects pods with an address, without the labels of its owner.
func (m *model) matchByCIDR(p ClusterPeer, a netip.Addr) match {
	switch {
	case len(*p.Namespaces)+len(p.Pods) == 0 && m.isInPodCIDR(a) == fullMatch:
		return fullMatch
	case m.isUnknownPod(a):
		return maybeMatch
	}
	return noMatch
}
