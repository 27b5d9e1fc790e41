package nat

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// afterOthers is the priority of the chains that change destinations: kube-proxy and the reference plugin run first.
const afterOthers = -99

// translated is IPS_DST_NAT of linux/netfilter/nf_conntrack_common.h: the status of a connection with a changed
// destination.
const translated = 1 << 5

// layOut adds the sets and rules. The rules have the expressions that nft(8) writes for their text, so that CHECK still
// finds them after an administrator has saved and restored the ruleset.
func (p *PortMap) layOut() {
	p.common[openedSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink)}
	hostPorts, post := p.commonChains(nft.Begins(nft.Dest4, 127), nft.Is(nft.Dest6, netip.IPv6Loopback().AsSlice()...))
	for i, f := range families() {
		p.families[i] = p.addPortSets(f)
		sets := p.families[i]
		some, answers := p.chain("some"+f.name, nft.Hook{}), p.chain("answers"+f.name, nft.Hook{})
		sets.translate(hostPorts, f, nft.Jump(some.name))
		post.rule(answersComment, f.only(), nft.Has(nft.Status, translated),
			nft.In(sets.clients.Name, f.source, f.dest), nft.Jump(answers.name))

		// nft 1.0.6 reads these rules back only if they name one protocol, and without "meta l4proto" in a key
		// with ranges.
		for _, number := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP} {
			protocol := nft.Is(nft.Protocol, number)
			some.rule("some sources or addresses", f.only(), protocol,
				nft.DNAT(f.proto, sets.ranges.Name, f.source, f.dest, nft.TrackedProtocol, nft.Port))
			answers.rule("clients of a mapping", f.only(), protocol, sets.isMapped(f), nft.Masquerade())
		}
	}
	p.released = p.releasedChains
}

// releasedChains returns the rules of the first release with host ports, which running containers may still have.
func (p *PortMap) releasedChains() map[string]nft.Chain {
	old := newTable()
	hostPorts, post := old.commonChains(
		nft.Within(nft.Dest4, netip.MustParsePrefix("127.0.0.0/8")),
		nft.Within(nft.Dest6, netip.MustParsePrefix("::1/128")))
	for i, f := range families() {
		sets := p.families[i]
		sets.translate(hostPorts, f, nft.DNAT(f.proto, sets.ranges.Name, f.source, f.dest, nft.Protocol, nft.Port))
		post.rule(answersComment, f.only(), nft.Has(nft.Status, translated),
			nft.In(sets.clients.Name, f.source, f.dest), sets.isMapped(f), nft.Masquerade())
	}
	return old.chains
}

const answersComment = "answers have to come through the node"

// commonChains adds the chains and rules that all releases have. The conditions match loopback destinations.
func (t *table) commonChains(loopback4, loopback6 nft.Expr) (hostPorts, post chain) {
	pre := t.chain("prerouting", nft.NAT(nft.Prerouting, afterOthers))
	out := t.chain("output", nft.NAT(nft.Output, afterOthers))
	input := t.chain("input", nft.Filter(nft.Input, priorityFilter))
	hostPorts, post = t.chain("hostports", nft.Hook{}), t.chain("postrouting", nft.NAT(nft.Postrouting, prioritySNAT))

	// The kernel drops packets to 127.0.0.1 from outside, until route_localnet is enabled. It always drops answers
	// to ::1.
	const comment = "loopback addresses are for the node alone"
	fromOutside := slices.Concat(families()[0].only(), loopback4, nft.IsNot(nft.InLink, nft.LinkName("lo")...))
	pre.rule(comment, fromOutside, nft.Return())
	input.rule(comment, fromOutside, nft.Is(nft.Direction, 0), nft.Lacks(nft.Status, translated), nft.Drop())
	out.rule(comment, families()[1].only(), loopback6, nft.Return())

	toNode := nft.Is(nft.DestType, binary.NativeEndian.AppendUint32(nil, unix.RTN_LOCAL)...)
	for _, c := range []chain{pre, out} {
		c.rule("packets to the node", toNode, nft.Jump(hostPorts.name))
	}
	return hostPorts, post
}

// translate adds the rules that look for a mapping. some handles the mappings with ranges.
func (p portSets) translate(hostPorts chain, f family, some nft.Expr) {
	hostPorts.rule("one address", f.only(), nft.DNAT(f.proto, p.addresses.Name, f.dest, nft.Protocol, nft.Port))
	hostPorts.rule("all addresses", f.only(), nft.DNAT(f.proto, p.ports.Name, nft.Protocol, nft.Port))
	hostPorts.rule("some", f.only(), some)
}

func (p portSets) isMapped(f family) nft.Expr {
	return nft.In(p.mapped.Name, f.dest, nft.Protocol, nft.OriginalPort)
}

func (p *PortMap) addPortSets(f family) portSets {
	sets := portSets{
		ports:     p.set("ports"+f.name, false, nft.Protocol, nft.Port),
		addresses: p.set("addresses"+f.name, false, f.dest, nft.Protocol, nft.Port),
		ranges:    p.set("ranges"+f.name, true, f.source, f.dest, nft.Protocol, nft.Port),
		mapped:    p.set("mapped"+f.name, false, f.dest, nft.Protocol, nft.Port),
		clients:   p.set("clients"+f.name, true, f.source, f.dest),
	}
	sets.ranges.ranged, sets.clients.ranged = 2*f.dest.Size(), f.dest.Size()
	for _, s := range []*set{sets.ports, sets.addresses, sets.ranges} {
		s.claims = p.set("claims_"+s.Name, s.Type.Ranges, append(slices.Clip(s.fields), nft.Mark)...)
		s.claims.claimed, s.claims.ranged = s, s.ranged
		s.Type, s.claims.Type = s.Type.To(f.dest, nft.Port), s.claims.Type.To(f.dest, nft.Port)
	}
	return sets
}
