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

// A chainWriter adds the chains of the isolated pods for one path.
type chainWriter struct {
	packetPath
	layout        // the new one
	last   layout // shares its chains with the new one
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

// addAllowRules adds a chain with the allow rules by the policies of a namespace, followed by the rest.
func (w chainWriter) addAllowRules(c, before *chain, suffix string, then nft.Expr, rest ...nft.Rule) string {
	if before != nil && before != c && !maps.EqualFunc(before.policies, c.policies, slices.Equal) {
		w.last = layout{} // has other comments
	}
	return w.add(c.name+suffix, func() (rules []nft.Rule) {
		for _, g := range c.allowRules {
			rules = append(rules, w.matching(g, listOf(c.policies[g], 96)+": allow"+g.ports(), then)...)
		}
		return append(rules, rest...)
	})
}

// addLayers adds the chains of a pod with cluster policies. The chain of a tier returns unless it has a verdict.
//
// The tiers are passed twice. The sets change at a commit even for a packet that is in the hook, so a packet could miss
// a Deny before the commit, and match a later Accept after it. One of two passes sees a single state.
func (w chainWriter) addLayers(c *chain, before map[string]*chain) {
	var admin, own, baseline []nft.Rule
	once := c.admin.needsSecondHook()
	if c.admin != nil {
		name := w.addTierChain(c.admin, "", nft.Accept(), w.forbid())
		if c.admin.has(Accept) && c.admin.portTree.segments == nil && !once { // an Accept skips the pass at the end
			name = w.addTierChain(c.admin, "_first", nft.Goto(name), w.forbid())
		}
		admin = append(admin, rule("tier Admin", nft.Jump(w.addPortTree(c.admin.portTree, name, w.forbid()))))
	}
	if c.own != nil { // it looks for one member, so it sees the state of one of the passes
		name := w.addAllowRules(c.own, before[c.own.name], "_tier", nft.Return(), rule("not allowed", w.deny()))
		own = append(own, rule("policies of the namespace", nft.Jump(name)))
	}
	if c.baseline != nil {
		name := w.addPortTree(c.baseline.portTree, w.addTierChain(c.baseline, "", nft.Return(), w.deny()), w.deny())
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

// addSecondHooks repeats the chains with hooks if a tier chain needs that.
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
			rules = append(rules, w.matching(s.with, s.describe(w.direction), verdicts[s.action])...)
		}
		return rules
	})
}

// matching returns the rules with a verdict for the connections of an allow rule.
func (w chainWriter) matching(g allowRule, comment string, then nft.Expr) (rules []nft.Rule) {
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

// addPortTree returns the first chain of a tier. The segments of a port tree are a tree of chains for each protocol.
// Their leaves deny by themselves, because each path to the tier rules would add to the time of a commit; the chain
// with the tier rules then only serves the reader of the table.
func (w chainWriter) addPortTree(c portTree, tierRules string, deny nft.Expr) string {
	if c.name == "" {
		return tierRules
	}
	var protocols []Protocol
	for rest := c.segments; len(rest) > 0; {
		n := 1 + slices.IndexFunc(rest, func(s segment) bool { return s.last == lastPort })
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
		return append(rules, w.leaf(c.segments[:1], deny)...)
	})
}

// branches is the number of chains to which a chain of a port tree leads, or of the segments that it has.
const branches = 4

// addSegments adds a tree of chains that finds the segment of a port.
func (w chainWriter) addSegments(name string, segments []segment, deny nft.Expr) string {
	if len(segments) <= branches {
		return w.add(name, func() []nft.Rule { return w.leaf(segments, deny) })
	}
	parts := slices.Collect(slices.Chunk(segments, max(branches, (len(segments)+branches-1)/branches)))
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

// leaf returns the rules for some segments. Those for Pass come first, because most packets match them.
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
		return []nft.Expr{nil}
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
		if f.everywhere || f.ranges != "" && !f.sets[f.ranges].lacks(family) {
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

// forKnown returns the condition for the wider ranges of an expression.
func (f *setExpr) forKnown(family family, peer nft.Field, unlessExcepted nft.Expr) nft.Expr {
	isKnown := nft.In(string(knownAddresses)+family.suffix, peer)
	condition := slices.Concat(isKnown, unlessExcepted)
	if f.except != "" && f.result == Accept { // it has no second pass, and a commit may delete the pod from both sets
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
			all[d][a] = name + listOf(evaluation{index: x, direction: d, pod: pod}.policyNames(), longestComment-len(name))
		}
	}
	return all
}

const longestComment = 127

// addComments adds the sets that only serve the reader of the table. A comment cannot change without its element,
// and a packet might miss that during the commit, so the sets of the rules do not have any.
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

// listOf joins the names that fit into so many bytes, and counts the others.
func listOf(names []string, most int) string {
	for n := min(len(names), most/3); ; n-- {
		text := strings.Join(names[:n], ", ")
		if n < len(names) {
			text += fmt.Sprintf(" and %d more", len(names)-n)
		}
		if len(text) <= most || n <= 1 {
			return printable(text, most)
		}
	}
}

// printable returns a name for a comment, with at most so many bytes. nft(8) does not escape comments, so a quote in
// one would end it in a saved ruleset.
func printable(name string, most int) string {
	name = strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' || strings.ContainsRune(`"\$`, r) {
			return '?'
		}
		return r
	}, name)
	if len(name) > most {
		return name[:most-3] + "..."
	}
	return name
}
