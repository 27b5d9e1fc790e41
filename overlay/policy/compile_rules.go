package policy

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Rules are the compiled policies of one node. They are immutable.
type Rules struct {
	isolated [directions]map[netip.Addr]*chain
	sets     peerSets
	refused  []refusal // sorted

	owners   map[netip.Addr]owner // for every local pod IP, isolated or not
	comments [directions]map[netip.Addr]string
}

// A direction is ingress or egress, as seen from the local pod.
type direction int

const (
	ingress direction = iota
	egress
	directions // the number of directions
)

func (d direction) String() string { return [...]string{"ingress", "egress"}[d] }

// sides returns the local pod and its peer.
func (d direction) sides(from, to netip.Addr) (pod, peer netip.Addr) {
	if d == egress {
		return from, to
	}
	return to, from
}

// A chain holds the allow rules of an isolated pod. Its name is a digest of these rules, so pods with equal rules share
// it, and only its comments ever change.
type chain struct {
	name       string
	allowRules []allowRule
	policies   map[allowRule][]string // the sorted names of the policies that each rule comes from

	// If cluster policies apply to the pod, the layers replace allowRules.
	layers
	forbids bool // the Admin tier may deny a packet; see [packetPath.forbid]
}

func (c *chain) isLayered() bool { return c.layers != layers{} }

// ownChain returns the chain with the allow rules of the pod's NetworkPolicies, or nil if none isolates the pod.
func (c *chain) ownChain() *chain {
	if c.isLayered() {
		return c.own
	}
	return c
}

// allowsAll reports whether the chain has an allow rule for all addresses and protocols.
// Such a rule sorts first.
func (c *chain) allowsAll() bool {
	own := c.ownChain()
	return !c.forbids && own != nil && len(own.allowRules) > 0 && own.allowRules[0] == allowRule{}
}

// An allowRule allows connections with the members of a peer set.
type allowRule struct {
	set         string   // "": all addresses
	protocol    Protocol // 0: all
	first, last uint16   // ports; 0: all, or the ports in the peer set
}

func (g allowRule) hasPort(protocol Protocol, port uint16) bool {
	inRange := g.first <= port && port <= g.last
	return (g.protocol == 0 || g.protocol == protocol) && (g.first == 0 || inRange)
}

func (g allowRule) String() string { return "allow" + g.ports() + g.peers() }

func (g allowRule) peers() string { return " with " + cmp.Or(g.set, "all") }

func (g allowRule) ports() (text string) {
	if g.protocol != 0 {
		text += " " + g.protocol.String()
	}
	if g.first != 0 {
		text += fmt.Sprint(" ", g.first)
	}
	if g.last != g.first {
		text += fmt.Sprint("-", g.last)
	}
	return text
}

// nameFor returns the name of a chain or peer set. The digest is long enough that a policy's author cannot craft a
// collision with another name.
func nameFor(kind, content string) string {
	sum := sha256.Sum256([]byte(content))
	return fmt.Sprintf("%s_%x", kind, sum[:12])
}

// Allows reports whether the policies of this node's pods allow a connection. A connection between two nodes must pass
// the rules of both. Connections from a node to its pods are not subject to the rules, and those from a pod to its node
// only without [Config].SkipOwnNode.
func (r *Rules) Allows(protocol Protocol, from netip.Addr, to netip.AddrPort) bool {
	if from == to.Addr() {
		return true // a pod always reaches itself
	}
	return r.passes(egress, protocol, from, to) && r.passes(ingress, protocol, from, to)
}

// passes reports whether the rules of one direction allow a connection.
func (r *Rules) passes(d direction, protocol Protocol, from netip.Addr, to netip.AddrPort) bool {
	pod, peer := d.sides(from, to.Addr())
	matches := func(g allowRule) bool {
		return g.hasPort(protocol, to.Port()) && (g.set == "" || r.sets.has(g.set, peer, to.Port()))
	}

	c := r.isolated[d][pod]
	if c == nil {
		return true
	}

	if action := c.admin.decide(matches); action != Pass {
		return action == Accept
	}
	if own := c.ownChain(); own != nil {
		return slices.ContainsFunc(own.allowRules, matches)
	}
	return c.baseline.decide(matches) != Deny
}

func (r *Rules) isolates(a netip.Addr) bool {
	return r.isolated[ingress][a] != nil || r.isolated[egress][a] != nil
}

func (r *Rules) isolatesAny() bool { return len(r.isolated[ingress])+len(r.isolated[egress]) > 0 }

// String lists the isolated addresses with their allow rules, and then the peer sets.
// The names are the same in the kernel.
func (r *Rules) String() string {
	var text strings.Builder
	for d, chains := range r.isolated {
		for _, a := range slices.SortedFunc(maps.Keys(chains), netip.Addr.Compare) {
			fmt.Fprintf(&text, "%v: %s\n", a, chains[a].name)
			chains[a].writeTo(&text, direction(d))
		}
	}

	for _, name := range slices.Sorted(maps.Keys(r.sets)) {
		fmt.Fprintf(&text, "%s:%v\n", name, r.sets[name])
	}
	return text.String()
}

// writeTo prints the chain for [Rules.String], in the order of evaluation: the Admin tier, then either the Baseline
// tier or the NetworkPolicy rules (a chain never has both), and last the default verdict.
func (c *chain) writeTo(text *strings.Builder, d direction) {
	for _, rule := range slices.Concat(c.admin.all(), c.baseline.all()) {
		fmt.Fprintf(text, "  %s%s\n", rule.describe(d), rule.match.peers())
	}

	own := c.ownChain()
	if own == nil {
		text.WriteString("  allow the rest\n")
		return
	}

	for _, rule := range own.allowRules {
		fmt.Fprintf(text, "  %v\n", rule)
	}
	text.WriteString("  deny the rest\n")
}

// A peerSet has the pods or nodes that a query selects, or ranges of addresses.
type peerSet struct {
	query   *query           // nil for ranges
	members []netip.AddrPort // sorted; the port is 0 unless the query names one
	spans   []nft.Range      // sorted, with gaps between them
	without holes            // the peer set whose addresses are excluded from the spans; "": none

	// role identifies a set whose name depends on the Pod CIDRs. Unlike the name, it stays the same when they change.
	role string
}

// peerSets has peer sets by name.
type peerSets map[string]*peerSet

// has is like [peerSet.has], but excludes the set's holes.
func (all peerSets) has(name string, a netip.Addr, port uint16) bool {
	return all[name].has(a, port) && all.hasAddress(name, a)
}

// hasAddress is like has, for any port.
func (all peerSets) hasAddress(name string, a netip.Addr) bool {
	g := all[name]
	if g == nil {
		return false
	}

	i, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(a, 0), netip.AddrPort.Compare)
	if i < len(g.members) && g.members[i].Addr() == a {
		return true
	}
	return nft.Covers(g.spans, a) && !all.hasAddress(string(g.without), a)
}

// copyTo adds a peer set and its holes to others. The name "" has no effect.
func (all peerSets) copyTo(others peerSets, name string) {
	if g := all[name]; g != nil {
		others[name] = g
		all.copyTo(others, string(g.without))
	}
}

func (g *peerSet) hasPorts() bool { return g.query != nil && g.query.port.Name != "" }

func (g *peerSet) has(a netip.Addr, port uint16) bool {
	if !g.hasPorts() {
		port = 0
	}
	_, found := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(a, port), netip.AddrPort.Compare)
	return found || nft.Covers(g.spans, a)
}

func (g *peerSet) String() string {
	var text strings.Builder
	for _, m := range g.members {
		if g.hasPorts() {
			fmt.Fprint(&text, " ", m)
		} else {
			fmt.Fprint(&text, " ", m.Addr())
		}
	}

	for _, s := range g.spans {
		fmt.Fprint(&text, " ", s)
	}
	if g.without != "" {
		fmt.Fprint(&text, " without ", g.without)
	}
	return text.String()
}

// spans returns the addresses of a block without its exceptions.
func (b *Block) spans() []nft.Range {
	var holes []nft.Range
	for _, p := range b.Except {
		if p.Overlaps(b.Prefix) {
			holes = append(holes, nft.RangeOf(p))
		}
	}
	return subtractRanges(nft.RangeOf(b.Prefix), holes)
}
