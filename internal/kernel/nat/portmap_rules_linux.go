package nat

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// afterOthers is the priority of the DNAT chains, which lets kube-proxy and the reference plugin run first.
const afterOthers = -99

// hostPortsChain gets the packets to local addresses.
const hostPortsChain = "hostports"

// statusDNAT is the conntrack status bit IPS_DST_NAT of linux/netfilter/nf_conntrack_common.h.
const statusDNAT = 1 << 5

// layOut adds the sets, and leaves the rules to [table.withRules].
func (p *PortMap) layOut() {
	p.Sets[openedSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink)}
	for i, f := range ruleset.Families() {
		p.families[i] = p.addPortSets(f)
	}
	p.buildRules = p.addPortRules
}

// addPortRules adds the rules. They have the expressions that nft(8) writes for their text, so that CHECK still finds
// them after an administrator has saved and restored the ruleset.
func (p *PortMap) addPortRules() {
	hostPorts, post := commonChains(p.Table,
		nft.Begins(nft.Dest4, 127), nft.Is(nft.Dest6, netip.IPv6Loopback().AsSlice()...))

	for i, f := range ruleset.Families() {
		sets := p.families[i]
		some := p.Chain("some"+f.Name, nft.Hook{})
		answers := p.Chain("answers"+f.Name, nft.Hook{})
		sets.addDNATRules(hostPorts, f, nft.Jump(some.Name))
		post.Rule(answersComment, f.Only(), nft.Has(nft.Status, statusDNAT),
			nft.In(sets.clients.Name, f.Source, f.Dest), nft.Jump(answers.Name))

		// nft 1.0.6 reads these rules back only if they name one protocol, and without "meta l4proto" in a key
		// with ranges.
		for _, number := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP} {
			protocol := nft.Is(nft.Protocol, number)
			some.Rule("some sources or addresses", f.Only(), protocol,
				nft.DNAT(f.Proto, sets.ranges.Name, f.Source, f.Dest, nft.TrackedProtocol, nft.Port))
			answers.Rule("clients of a mapping", f.Only(), protocol, sets.isMapped(f), nft.Masquerade())
		}
	}

	p.Released = p.releasedChains
	p.Optional = skipServices
}

// releasedChains returns the rules of the first release with host ports, which running containers may still have.
func (p *PortMap) releasedChains() map[string]nft.Chain {
	old := ruleset.New(nil)
	hostPorts, post := commonChains(old,
		nft.Within(nft.Dest4, netip.MustParsePrefix("127.0.0.0/8")),
		nft.Within(nft.Dest6, netip.MustParsePrefix("::1/128")))

	for i, f := range ruleset.Families() {
		sets := p.families[i]
		sets.addDNATRules(hostPorts, f, nft.DNAT(f.Proto, sets.ranges.Name, f.Source, f.Dest, nft.Protocol, nft.Port))
		post.Rule(answersComment, f.Only(), nft.Has(nft.Status, statusDNAT),
			nft.In(sets.clients.Name, f.Source, f.Dest), sets.isMapped(f), nft.Masquerade())
	}
	return old.Chains
}

const answersComment = "answers have to come through the node"

// commonChains adds the chains and rules that all releases have. The conditions match loopback destinations.
func commonChains(t *ruleset.Table, loopback4, loopback6 nft.Expr) (hostPorts, post ruleset.Chain) {
	pre := t.Chain("prerouting", nft.NAT(nft.Prerouting, afterOthers))
	out := t.Chain("output", nft.NAT(nft.Output, afterOthers))
	input := t.Chain("input", nft.Filter(nft.Input, ruleset.PriorityFilter))
	hostPorts = t.Chain(hostPortsChain, nft.Hook{})
	post = t.Chain("postrouting", nft.NAT(nft.Postrouting, ruleset.PrioritySNAT))

	// The kernel drops packets to 127.0.0.1 from outside, until route_localnet is enabled. It always drops answers
	// to ::1.
	const comment = "loopback addresses are for the node alone"
	fromOutside := slices.Concat(ruleset.Families()[ipv4].Only(), loopback4, nft.IsNot(nft.InLink, nft.LinkName("lo")...))
	pre.Rule(comment, fromOutside, nft.Return())
	input.Rule(comment, fromOutside, nft.Is(nft.Direction, 0), nft.Lacks(nft.Status, statusDNAT), nft.Drop())
	out.Rule(comment, ruleset.Families()[ipv6].Only(), loopback6, nft.Return())

	toNode := nft.Is(nft.DestType, binary.NativeEndian.AppendUint32(nil, unix.RTN_LOCAL)...)
	for _, c := range []ruleset.Chain{pre, out} {
		c.Rule("packets to the node", toNode, nft.Jump(hostPorts.Name))
	}
	return hostPorts, post
}

// addDNATRules adds the rules that look up a mapping. some handles the mappings with ranges.
func (p portSets) addDNATRules(hostPorts ruleset.Chain, f ruleset.Family, some nft.Expr) {
	hostPorts.Rule("one address", f.Only(), nft.DNAT(f.Proto, p.addresses.Name, f.Dest, nft.Protocol, nft.Port))
	hostPorts.Rule("all addresses", f.Only(), nft.DNAT(f.Proto, p.ports.Name, nft.Protocol, nft.Port))
	hostPorts.Rule("some", f.Only(), some)
}

func (p portSets) isMapped(f ruleset.Family) nft.Expr {
	return nft.In(p.mapped.Name, f.Dest, nft.Protocol, nft.OriginalPort)
}

// addPortSets adds the sets and maps of one IP family to the layout.
func (p *PortMap) addPortSets(f ruleset.Family) portSets {
	sets := portSets{
		ports:     p.addSet("ports"+f.Name, exactKeys, nft.Protocol, nft.Port),
		addresses: p.addSet("addresses"+f.Name, exactKeys, f.Dest, nft.Protocol, nft.Port),
		ranges:    p.addSet("ranges"+f.Name, rangeKeys, f.Source, f.Dest, nft.Protocol, nft.Port),
		mapped:    p.addSet("mapped"+f.Name, exactKeys, f.Dest, nft.Protocol, nft.Port),
		clients:   p.addSet("clients"+f.Name, rangeKeys, f.Source, f.Dest),
	}
	sets.ranges.rangeBytes, sets.clients.rangeBytes = 2*f.Dest.Size(), f.Dest.Size()

	// Each map gets a twin for its claims. The extra key field, typed as a mark, holds the claim's order.
	for _, s := range []*set{sets.ports, sets.addresses, sets.ranges} {
		s.claims = p.addSet("claims_"+s.Name, s.Type.Ranges, append(slices.Clip(s.fields), nft.Mark)...)
		s.claims.mappings, s.claims.rangeBytes = s, s.rangeBytes
		s.Type, s.claims.Type = s.Type.To(f.Dest, nft.Port), s.claims.Type.To(f.Dest, nft.Port)
		p.Sets[s.Name], p.Sets[s.claims.Name] = nft.Set{Type: s.Type}, nft.Set{Type: s.claims.Type}
	}
	return sets
}
