package firewall

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A familyRules makes the rules for the Pod CIDRs of one family.
type familyRules struct {
	Admission // It has only the PodCIDRs and Addresses of that family.
	inputPolicy
	mapped []nat.HostPort // A closed host has these mappings for the pods.
}

// forward returns the rules for a forward chain. Most packets match the first few, and only the first packets of
// connections get further, so there may be thousands.
func (f familyRules) forward() []forwardRule {
	if f.Bridges != "" {
		return []forwardRule{{in: f.Bridges, out: f.Bridges}}
	}
	if f.open {
		return append(f.fromPods(), f.toPods(forwardRule{})...)
	}
	return slices.Concat(f.fromPods(), f.ofClosedHost(), f.ofNodes(), f.ofExternalHosts())
}

// toPods returns a rule for each way to pods: to those of this node, and into the tunnel.
func (f familyRules) toPods(r forwardRule) []forwardRule {
	all := f.toOwnPods(r)
	if f.Tunnel != "" {
		r.out = f.Tunnel
		all = append(all, r)
	}
	return all
}

func (f familyRules) toOwnPods(r forwardRule) (all []forwardRule) {
	for _, r.to = range f.PodCIDRs {
		all = append(all, r)
	}
	return all
}

// fromPods returns the rules for what comes from this node's pods and from the tunnel.
func (f familyRules) fromPods() (all []forwardRule) {
	// A pod's address alone proves nothing, because an external host can send from it.
	for _, link := range f.PodLinks {
		for _, cidr := range f.PodCIDRs {
			all = append(all, forwardRule{in: link, from: nft.RangeOf(cidr)})
		}
	}
	if f.Tunnel != "" {
		all = append(all, forwardRule{in: f.Tunnel})
	}
	return all
}

// ofClosedHost returns the rules for replies, and for the links that are not closed.
func (f familyRules) ofClosedHost() []forwardRule {
	all := f.toPods(forwardRule{state: replies})
	for _, link := range f.PodLinks { // for pods that route for others, and for a second tunnel
		if !slices.Contains(f.Uplinks, link) {
			all = append(all, f.toPods(forwardRule{in: link})...)
		}
	}
	for _, link := range f.openLinks {
		all = append(all, f.toPods(forwardRule{in: link})...)
	}
	return all
}

// ofNodes returns the rules for the packets that other nodes and their pods send without the tunnel.
func (f familyRules) ofNodes() (all []forwardRule) {
	if f.Senders == nil {
		return nil
	}

	toPorts, toPods := (*f.Senders)()
	family := []nft.Range{allSources(f.PodCIDRs[0].Addr())}
	for _, from := range intersect(toPods, family) {
		all = append(all, f.toOwnPods(forwardRule{from: from})...)
	}

	if f.Tunnel == "" { // the rules above also cover the host ports
		return all
	}

	// Most firewalls admit the nodes' subnet, and then thousands of nodes need no rule.
	for _, from := range subtract(intersect(toPorts, family), f.trusted) {
		all = append(all, forwardRule{from: from, state: translated})
	}
	return all
}

// ofExternalHosts returns the rules that pass DNAT on to our chains, which have the verdicts of the input chains.
//
// Those for the host's addresses depend on no mapping, so they are ready for a new pod, and also cover NodePorts and
// the host ports of other programs. At any other address, DNAT may be for a ClusterIP, so only our mappings count.
func (f familyRules) ofExternalHosts() (all []forwardRule) {
	if len(f.chains) == 0 {
		return nil
	}

	for _, at := range f.Addresses {
		all = append(all, f.toPods(forwardRule{state: translated, at: hostPrefix(at), verdict: jump})...)
	}

	for _, m := range f.mapped {
		all = append(all, forwardRule{
			state: translated, protocol: m.Protocol, ports: ports{int(m.Port), int(m.Port)},
			to: hostPrefix(m.To.Addr()), podPort: m.To.Port(), verdict: jump,
		})
	}
	return all
}

func hostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }
