package policy

import (
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A chainWriter adds the chains of the isolated pods to a layout, for one packet path.
type chainWriter struct {
	packetPath
	layout        // the layout being built
	last   layout // the previous layout, whose chains are reused
}

// add is [layout.addChain] for this path, and returns the name in the table.
func (w chainWriter) add(name string, build func() []nft.Rule) string {
	w.addChain(w.last, w.name(name), func() nft.Chain { return nft.Chain{Rules: build()} })
	return w.name(name)
}

// addAll adds the chains of all pods.
func (w chainWriter) addAll() {
	before := map[string]*chain{}
	if w.last.rules != nil {
		for _, c := range w.last.rules.isolated[w.direction] {
			if own := c.ownChain(); own != nil {
				before[own.name] = own
			}
		}
	}

	for _, c := range w.rules.isolated[w.direction] {
		if _, done := w.Chains[w.name(c.name)]; !done && c.isLayered() {
			w.addLayers(c, before)
		} else if !done {
			w.addAllowRules(c, before[c.name], "", nft.Accept())
		}
	}
}

// addAllowRules adds a chain with a pod's NetworkPolicy allow rules, followed by rest, and returns its name. Matching
// packets get the verdict then. before is the chain of the same name in the previous rules, or nil.
func (w chainWriter) addAllowRules(c, before *chain, suffix string, then nft.Expr, rest ...nft.Rule) string {
	if before != nil && before != c && !maps.EqualFunc(before.policies, c.policies, slices.Equal) {
		w.last = layout{} // the rule comments have changed, so the old chain cannot be reused
	}

	return w.add(c.name+suffix, func() (rules []nft.Rule) {
		for _, g := range w.rangesLast(c.allowRules) {
			rules = append(rules, w.matchRules(g, listOf(c.policies[g], 96)+": allow"+g.ports(), then)...)
		}
		return append(rules, rest...)
	})
}

// rangesLast moves the rules whose peers are ranges to the end, because a lookup in ranges is the most expensive.
func (w chainWriter) rangesLast(all []allowRule) []allowRule {
	var others, ranges []allowRule
	for _, g := range all {
		if g.set != "" && w.rules.sets[g.set].query == nil {
			ranges = append(ranges, g)
		} else {
			others = append(others, g)
		}
	}
	return append(others, ranges...)
}

// addLayers adds the chains of a pod with cluster policies. A tier's chain returns unless it reaches a verdict.
//
// The tiers are evaluated twice. A commit changes the sets even for a packet that is already in the hook, so the packet
// could miss a Deny before the commit, and match a later Accept after it. One of two passes sees a consistent state.
func (w chainWriter) addLayers(c *chain, before map[string]*chain) {
	var admin, own, baseline []nft.Rule
	once := c.admin.needsSecondHook() // the second hook then makes the second pass

	if c.admin != nil {
		name := w.addTierChain(c.admin, "", nft.Accept(), w.forbid())
		// An Accept would skip the second pass at the end of the pod's chain, so it jumps to that pass itself.
		if c.admin.has(Accept) && c.admin.portTree.segments == nil && !once {
			name = w.addTierChain(c.admin, "_first", nft.Goto(name), w.forbid())
		}
		name = w.addPortTree(c.admin.portTree, name, w.forbid())
		admin = append(admin, rule("tier Admin", nft.Jump(name)))
	}

	// The allow rules need only one pass: a single match decides, and it sees the same state as one of the two passes.
	if c.own != nil {
		name := w.addAllowRules(c.own, before[c.own.name], "_tier", nft.Return(), rule("not allowed", w.deny()))
		own = append(own, rule("policies of the namespace", nft.Jump(name)))
	}

	if c.baseline != nil {
		name := w.addTierChain(c.baseline, "", nft.Return(), w.deny())
		name = w.addPortTree(c.baseline.portTree, name, w.deny())
		baseline = append(baseline, rule("tier Baseline", nft.Jump(name)))
	}

	w.add(c.name, func() []nft.Rule {
		rules := slices.Concat(admin, own, baseline)
		if !once {
			rules = slices.Concat(rules, admin, baseline)
		}
		return append(rules, rule("allowed", nft.Accept()))
	})
}

// addSecondHooks duplicates every base chain if any tier chain needs a second hook.
func (l layout) addSecondHooks() {
	for _, chains := range l.rules.isolated {
		for _, c := range chains {
			if !c.admin.needsSecondHook() {
				continue
			}

			for name, chain := range maps.Clone(l.Chains) {
				if chain.Hook != (nft.Hook{}) {
					l.Chains[name+"_again"] = chain
				}
			}
			return
		}
	}
}

func (w chainWriter) addTierChain(s *tierChain, suffix string, accept, deny nft.Expr) string {
	return w.add(s.name+suffix, func() (rules []nft.Rule) {
		verdicts := map[Action]nft.Expr{Accept: accept, Deny: deny, Pass: nft.Return()}
		for _, s := range s.tierRules {
			rules = append(rules, w.matchRules(s.match, s.describe(w.direction), verdicts[s.action])...)
		}
		return rules
	})
}

// matchRules returns the nftables rules that give the verdict then to the connections that g matches.
func (w chainWriter) matchRules(g allowRule, comment string, then nft.Expr) (rules []nft.Rule) {
	var ports nft.Expr
	if g.protocol != 0 {
		ports = nft.Is(nft.Protocol, byte(g.protocol))
	}
	if g.first != 0 {
		ports = append(ports, w.between(g.first, g.last)...)
	}
	if g.set == "" {
		return []nft.Rule{rule(comment, then, ports)}
	}

	peers := w.rules.sets[g.set]
	for _, f := range families() {
		if peers.lacks(f) {
			continue
		}

		_, peer := w.ends(f)
		isPeer := nft.In(g.set+f.suffix, peers.fields(peer, w.port())...)
		if peers.without != "" {
			isPeer = append(isPeer, nft.NotIn(string(peers.without)+f.suffix, peer)...)
		}
		rules = append(rules, rule(comment, then, ports, f.only, isPeer))
	}
	return rules
}

func portBytes(port uint16) []byte { return binary.BigEndian.AppendUint16(nil, port) }

func (w packetPath) between(first, last uint16) nft.Expr {
	return nft.Between(w.port(), portBytes(first), portBytes(last))
}

// addPortTree adds a tree of chains for each protocol, and returns the name of the tier's entry chain. The leaves deny
// packets themselves, because every path to the chain tierRules would make commits slower. That chain then remains
// only for people who read the table.
func (w chainWriter) addPortTree(c portTree, tierRules string, deny nft.Expr) string {
	if c.name == "" {
		return tierRules
	}

	var protocols []Protocol
	for rest := c.segments; len(rest) > 0; {
		n := 1 + slices.IndexFunc(rest, func(s segment) bool { return s.last == lastPort }) // the segments of one protocol
		if p := rest[0].protocol; p != 0 {
			w.addSegments(c.name+"_"+p.String(), rest[:n], deny)
			protocols = append(protocols, p)
		}
		rest = rest[n:]
	}

	return w.add(c.name, func() (rules []nft.Rule) {
		for _, condition := range w.conditions(c.anyPort) {
			rules = append(rules, rule("result of "+tierRules, nft.Return(), condition))
		}
		if c.segments == nil {
			return append(rules, rule("rule by rule", nft.Goto(tierRules)))
		}

		for _, p := range protocols {
			tree := w.name(c.name + "_" + p.String())
			rules = append(rules, rule("result of "+tierRules, nft.Goto(tree), nft.Is(nft.Protocol, byte(p))))
		}
		return append(rules, w.leaf(c.segments[:1], deny)...) // all other protocols
	})
}

// branches is the fan-out of a port tree: the most children of an inner chain, and the most segments in a leaf.
const branches = 4

// addSegments adds a tree of chains that finds the segment of a port.
func (w chainWriter) addSegments(name string, segments []segment, deny nft.Expr) string {
	if len(segments) <= branches {
		return w.add(name, func() []nft.Rule { return w.leaf(segments, deny) })
	}

	perBranch := max(branches, (len(segments)+branches-1)/branches)
	parts := slices.Collect(slices.Chunk(segments, perBranch))
	names := make([]string, len(parts))
	for i, some := range parts {
		names[i] = w.addSegments(fmt.Sprint(name, "_", i), some, deny)
	}

	return w.add(name, func() (rules []nft.Rule) {
		for i := len(parts) - 1; i > 0; i-- {
			from := nft.AtLeast(w.port(), portBytes(parts[i][0].first)...)
			rules = append(rules, rule("higher ports", nft.Goto(names[i]), from))
		}
		return append(rules, rule("the lowest ports", nft.Goto(names[0])))
	})
}

// leaf returns the rules of a port tree's leaf. The Pass rules come first, because most packets match them.
func (w chainWriter) leaf(segments []segment, deny nft.Expr) (rules []nft.Rule) {
	for i, then := range []nft.Expr{nft.Return(), nft.Accept()} {
		for _, s := range segments {
			var ports nft.Expr
			if len(segments) > 1 {
				ports = w.between(s.first, s.last)
			}
			for _, condition := range w.conditions(s.exprs[i]) {
				rules = append(rules, rule("result of the tier", then, ports, condition))
			}
		}
	}
	return append(rules, rule("result of the tier", deny))
}

// conditions returns the alternatives under which an expression holds. f may be nil.
func (w packetPath) conditions(f *setExpr) (all []nft.Expr) {
	if f == nil {
		return nil
	}
	if f.everywhere && f.except == "" {
		return []nft.Expr{nil} // always holds
	}

	for _, family := range families() {
		_, peer := w.ends(family)
		var inRanges, unlessExcepted nft.Expr
		if f.ranges != "" {
			inRanges = nft.In(f.ranges+family.suffix, peer)
		}
		if f.except != "" {
			unlessExcepted = nft.NotIn(f.except+family.suffix, peer)
		}

		hasRanges := f.ranges != "" && !f.sets[f.ranges].lacks(family)
		if f.everywhere || hasRanges {
			all = append(all, slices.Concat(family.only, inRanges, unlessExcepted))
		}
		if f.hasWider && (f.widerRanges == "" || !f.sets[f.widerRanges].lacks(family)) {
			all = append(all, slices.Concat(family.only, f.forKnown(family, peer, unlessExcepted)))
		}
		if f.also != "" {
			all = append(all, slices.Concat(family.only, nft.In(f.also+family.suffix, peer)))
		}
	}
	return all
}

// forKnown returns the condition that matches known addresses against the expression's wider ranges.
func (f *setExpr) forKnown(family family, peer nft.Field, unlessExcepted nft.Expr) nft.Expr {
	isKnown := nft.In(string(knownAddresses)+family.suffix, peer)
	condition := slices.Concat(isKnown, unlessExcepted)

	// A commit between the two lookups may delete the pod from both sets. An Accept has no second pass to catch that,
	// so it checks again that the pod is known.
	if f.except != "" && f.result == Accept {
		condition = append(condition, isKnown...)
	}
	if f.widerRanges != "" {
		condition = append(condition, nft.In(f.widerRanges+family.suffix, peer)...)
	}
	return condition
}

// comments returns a comment for each isolated address, with its pod and the policies that apply to it.
func (x *index) comments() (all [directions]map[netip.Addr]string) {
	for d := range directions {
		all[d] = make(map[netip.Addr]string, len(x.rules.isolated[d]))
		for a := range x.rules.isolated[d] {
			pod := x.endpointAt(a)
			pod.at = a
			name := printable(pod.Namespace+"/"+pod.Name, 64) + ": "
			policies := evaluation{index: x, direction: d, pod: pod}.policyNames()
			all[d][a] = name + listOf(policies, longestComment-len(name))
		}
	}
	return all
}

const longestComment = 127

// addComments adds sets that only show readers of the table which policies apply to each pod. The sets that the rules
// use have no comments, because changing one replaces its element, which a packet could miss during the commit.
func (l layout) addComments(f family) {
	for d := range directions {
		set := l.Sets[f.isolated(d)]
		set.Comments = make(map[string]string, len(set.Keys))
		for _, k := range set.Keys {
			set.Comments[k.Bytes] = l.rules.comments[d][addressIn(k)]
		}
		l.Sets["policies_"+d.String()+f.suffix] = set
	}
}

// listOf joins as many names as fit into maxLen bytes, and appends the number of the others.
func listOf(names []string, maxLen int) string {
	for n := min(len(names), maxLen/3); ; n-- { // a name and its separator take at least three bytes
		text := strings.Join(names[:n], ", ")
		if n < len(names) {
			text += fmt.Sprintf(" and %d more", len(names)-n)
		}
		if len(text) <= maxLen || n <= 1 {
			return printable(text, maxLen)
		}
	}
}

// printable makes a name safe for an nftables comment, and truncates it to maxLen bytes. nft(8) does not escape
// comments, so a quote would end the comment early in a saved ruleset.
func printable(name string, maxLen int) string {
	name = strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' || strings.ContainsRune(`"\$`, r) {
			return '?'
		}
		return r
	}, name)

	if len(name) > maxLen {
		return name[:maxLen-3] + "..."
	}
	return name
}
