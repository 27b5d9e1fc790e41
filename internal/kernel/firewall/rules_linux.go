package firewall

import (
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A familyRules makes the rules for the Pod CIDRs of one family.
type familyRules struct {
	Admission // with only that family's PodCIDRs
	exposure
}

// toPods returns a rule for each way to pods: to those of this node, and into the tunnel.
func (f familyRules) toPods(r acceptRule) []acceptRule {
	all := f.toOwnPods(r)
	if f.Tunnel != "" {
		r.out = f.Tunnel
		all = append(all, r)
	}
	return all
}

func (f familyRules) toOwnPods(r acceptRule) (all []acceptRule) {
	for _, r.to = range f.PodCIDRs {
		all = append(all, r)
	}
	return all
}

// usual returns the few rules that most packets match.
func (f familyRules) usual() (all []acceptRule) {
	// A pod's address alone proves nothing, because a stranger can send from it.
	for _, link := range f.PodLinks {
		for _, cidr := range f.PodCIDRs {
			all = append(all, acceptRule{in: link, from: nft.RangeOf(cidr)})
		}
	}
	if f.Tunnel != "" {
		all = append(all, acceptRule{in: f.Tunnel})
	}
	if f.open {
		return append(all, f.toPods(acceptRule{})...)
	}

	all = append(all, f.toPods(acceptRule{state: replies})...)
	for _, link := range f.PodLinks { // for pods that route for others, and for a second tunnel
		if !slices.Contains(f.Uplinks, link) {
			all = append(all, f.toPods(acceptRule{in: link})...)
		}
	}
	for _, link := range f.openLinks {
		all = append(all, f.toPods(acceptRule{in: link})...)
	}
	return all
}

// ofNodes returns the rules for the packets that other nodes and their pods send without the tunnel.
func (f familyRules) ofNodes() (all []acceptRule) {
	if f.open || f.Senders == nil {
		return nil
	}

	toPorts, toPods := (*f.Senders)()
	like := f.PodCIDRs[0].Addr()
	family := []nft.Range{allSources(like)}
	for _, from := range intersect(toPods, family) {
		all = append(all, f.toOwnPods(acceptRule{from: from})...)
	}

	if f.Tunnel == "" { // the rules above also cover the host ports
		return all
	}

	// Most firewalls admit the nodes' subnet, and then thousands of nodes need no rule.
	for _, from := range subtract(intersect(toPorts, family), f.trusted(like)) {
		all = append(all, acceptRule{from: from, state: translated})
	}
	return all
}

// ofStrangers returns the rules that give DNAT at the host's addresses the verdicts of the input chains. They depend on
// no mapping, so they are ready for a new pod, and also cover the host ports of other programs.
// verdicts selects the connections of an entrance.
func (f familyRules) ofStrangers(label string, verdicts func(entrance) region) (all []acceptRule) {
	add := func(e entrance, link string, r region) {
		for _, b := range r.boxes() {
			rule := acceptRule{label: label, in: link, state: translated, at: e.at, protocol: e.protocol, ports: b.ports}
			if b.sources != allSources(e.at) {
				rule.from = b.sources
			}
			all = append(all, f.toPods(rule)...)
		}
	}

	for rest := f.entrances; len(rest) > 0; {
		first, count := rest[0], 0
		common := verdicts(first) // of all links
		for ; count < len(rest) && rest[count].at == first.at && rest[count].protocol == first.protocol; count++ {
			common = common.within(verdicts(rest[count]))
		}

		add(first, "", common)
		for _, e := range rest[:count] {
			if e.link != anyLink {
				add(e, e.link, verdicts(e).minus(common))
			}
		}
		rest = rest[count:]
	}
	return all
}
