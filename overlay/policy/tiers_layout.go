package policy

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/nft"
)

// A chainWriter adds the chains of the isolated pods for one way.
type chainWriter struct {
	way
	layout        // the new one
	last   layout // shares its chains with the new one
}

// add adds a chain whose name determines its content.
func (w chainWriter) add(name string, build func() []nft.Rule) string {
	name = w.name(name)
	if _, done := w.Chains[name]; !done {
		chain, known := w.last.Chains[name]
		if !known {
			chain.Rules = build()
		}
		w.Chains[name] = chain
	}
	return name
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
			w.addGrants(c, before[c.name], "", nft.Accept())
		}
	}
}

// addGrants adds a chain with the exceptions by the policies of a namespace, followed by the rest.
func (w chainWriter) addGrants(c, before *chain, suffix string, then nft.Expr, rest ...nft.Rule) string {
	if before != nil && before != c && !maps.EqualFunc(before.authors, c.authors, slices.Equal) {
		w.last = layout{} // has other comments
	}
	return w.add(c.name+suffix, func() (rules []nft.Rule) {
		for _, g := range c.grants {
			rules = append(rules, w.matching(g, listOf(c.authors[g], 96)+": allow"+g.ports(), then)...)
		}
		return append(rules, rest...)
	})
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

// addLayers adds the chains of a pod with cluster policies. The chain of a tier returns unless it has a verdict.
//
// The tiers are passed twice. The sets change at a commit even for a packet that is in the hook, so a packet could miss
// a Deny before the commit, and match a later Accept after it. One of two passes sees a single state.
func (w chainWriter) addLayers(c *chain, before map[string]*chain) {
	var first, second []nft.Rule
	if c.admin != nil {
		name := w.addStack(c.admin, "", nft.Accept(), w.forbid())
		second = append(second, rule("tier Admin, confirmed", nft.Jump(name)))
		if c.admin.has(Accept) {
			name = w.addStack(c.admin, "_first", nft.Goto(name), w.forbid())
		}
		first = append(first, rule("tier Admin", nft.Jump(name)))
	}
	if c.own != nil { // it only looks for a member, which is right in one of the states
		name := w.addGrants(c.own, before[c.own.name], "_tier", nft.Return(), rule("not allowed", w.deny()))
		first = append(first, rule("policies of the namespace", nft.Jump(name)))
	}
	if c.baseline != nil {
		name := w.addStack(c.baseline, "", nft.Return(), w.deny())
		first = append(first, rule("tier Baseline", nft.Jump(name)))
		second = append(second, rule("tier Baseline, confirmed", nft.Jump(name)))
	}
	if c.shortcut.name != "" {
		first = slices.Insert(first, 0, rule("the result of all tiers", nft.Jump(w.addShortcut(c.shortcut))))
	}
	w.add(c.name, func() []nft.Rule { return append(append(first, second...), rule("allowed", nft.Accept())) })
}

func (w chainWriter) addStack(s *stack, suffix string, accept, deny nft.Expr) string {
	return w.add(s.name+suffix, func() (rules []nft.Rule) {
		verdicts := map[Action]nft.Expr{Accept: accept, Deny: deny, Pass: nft.Return()}
		for _, s := range s.steps {
			rules = append(rules, w.matching(s.with, s.describe(w.direction), verdicts[s.action])...)
		}
		return rules
	})
}

// matching returns the rules with a verdict for the connections of a grant.
func (w chainWriter) matching(g grant, comment string, then nft.Expr) (rules []nft.Rule) {
	var ports nft.Expr
	if g.protocol != 0 {
		ports = nft.Is(nft.Protocol, byte(g.protocol))
	}
	if g.first != 0 {
		ports = append(ports, w.between(g.first, g.last)...)
	}
	if g.group == "" {
		return []nft.Rule{rule(comment, then, ports)}
	}
	peers := w.rules.groups[g.group]
	for _, f := range families() {
		if _, peer := w.ends(f); !peers.lacks(f) {
			rules = append(rules, rule(comment, then, ports, f.only, nft.In(g.group+f.suffix, peers.fields(peer, w.port())...)))
		}
	}
	return rules
}

func portBytes(port uint16) []byte { return binary.BigEndian.AppendUint16(nil, port) }

func (w way) between(first, last uint16) nft.Expr {
	return nft.Between(w.port(), portBytes(first), portBytes(last))
}

// addShortcut adds a chain that leads to a tree of chains for each protocol with ports.
func (w chainWriter) addShortcut(c shortcut) string {
	name := "shortcut_" + w.direction.String() + c.name
	var rules []func() nft.Rule
	for rest := c.segments[1:]; len(rest) > 0; {
		protocol := rest[0].protocol
		n := 1 + slices.IndexFunc(rest, func(s segment) bool { return s.last == lastPort })
		tree := w.addSegments(name+"_"+protocol.String(), rest[:n])
		rules = append(rules, func() nft.Rule {
			return rule(protocol.String(), nft.Goto(tree), nft.Is(nft.Protocol, byte(protocol)))
		})
		rest = rest[n:]
	}
	return w.add(name, func() (all []nft.Rule) {
		for _, build := range rules {
			all = append(all, build())
		}
		return append(all, w.accepting(c.segments[0].formula)...)
	})
}

// branches is the number of chains to which a chain of a shortcut leads, or of the segments that it has.
const branches = 4

// addSegments adds a tree of chains that finds the segment of a port.
func (w chainWriter) addSegments(name string, segments []segment) string {
	if len(segments) <= branches {
		return w.add(name, func() (rules []nft.Rule) {
			for _, s := range segments {
				var ports nft.Expr
				if len(segments) > 1 {
					ports = w.between(s.first, s.last)
				}
				rules = append(rules, w.accepting(s.formula, ports)...)
			}
			return rules
		})
	}
	parts := slices.Collect(slices.Chunk(segments, max(branches, (len(segments)+branches-1)/branches)))
	names := make([]string, len(parts))
	for i, part := range parts {
		names[i] = w.addSegments(fmt.Sprint(name, "_", i), part)
	}
	return w.add(name, func() (rules []nft.Rule) {
		for i := len(parts) - 1; i > 0; i-- {
			rules = append(rules, rule("higher ports", nft.Goto(names[i]), nft.AtLeast(w.port(), portBytes(parts[i][0].first)...)))
		}
		return append(rules, rule("the lowest ports", nft.Goto(names[0])))
	})
}

// accepting returns the rules that accept the peers which a formula allows. f may be nil.
func (w chainWriter) accepting(f *formula, ports ...nft.Expr) (rules []nft.Rule) {
	if f == nil {
		return nil
	}
	accept := func(conditions ...nft.Expr) {
		rules = append(rules, rule("allowed by the tiers", nft.Accept(), slices.Concat(ports, conditions)...))
	}
	if f.everywhere && f.except == "" {
		accept()
		return rules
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
		if f.everywhere || f.ranges != "" && !f.groups[f.ranges].lacks(family) {
			accept(family.only, inRanges, unlessExcepted)
		}
		if f.also != "" {
			accept(family.only, nft.In(f.also+family.suffix, peer))
		}
	}
	return rules
}
