package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
)

// tiers has the cluster policies of a local address in one direction. A field is nil without policies.
type tiers struct{ admin, baseline *tierClass }

// A tierClass has the cluster policies of one tier that some local pods share in one direction.
type tierClass struct {
	direction direction
	subjects  []subject
	drafts    []*draft // of the subjects
	pod       *Pod     // any of the pods, for its named ports
}

// classifyTiers finds the cluster policies of each local address, and the number of tier rules that each adds to the
// chains.
func (x *index) classifyTiers() {
	known := x.clusterDrafts
	x.clusterDrafts, x.tiered = map[*ClusterPolicy]*draft{}, [directions]map[netip.Addr]tiers{{}, {}}
	classes := map[string]*tierClass{}
	classOf := func(d direction, pod *Pod, subjects []subject) *tierClass {
		if len(subjects) == 0 {
			return nil
		}
		c := &tierClass{direction: d, subjects: subjects, pod: pod}
		for _, s := range subjects {
			c.drafts = append(c.drafts, draftFor(s.policy, x.clusterDrafts, known, x.newClusterDraft))
		}
		key := c.key()
		classes[key] = cmp.Or(classes[key], c)
		return classes[key]
	}
	for a := range x.local {
		namespace, pod := x.owner(a)
		for d := range directions {
			all := x.subjects(namespace, pod, d)
			admins := slices.IndexFunc(all, func(s subject) bool { return s.policy.tier() == Baseline })
			if admins < 0 {
				admins = len(all)
			}
			if len(all) > 0 {
				x.tiered[d][a] = tiers{classOf(d, pod, all[:admins]), classOf(d, pod, all[admins:])}
			}
		}
	}
	for _, c := range classes {
		for i, d := range c.drafts {
			d.ruleCount += len(d.tierRulesFor(c.direction, c.pod, c.subjects[i].sure))
		}
	}
}

// key is equal for the addresses of one class.
func (c *tierClass) key() string {
	key := []byte(c.direction.String())
	var names []string
	for i, s := range c.subjects {
		key = strconv.AppendBool(strconv.AppendQuote(key, s.policy.Name), s.sure)
		for _, s := range c.drafts[i].tierRules[c.direction] {
			if s.named != "" {
				names = append(names, s.named)
			}
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if !c.pod.resolves(name) {
			key = append(key, " unknown"...)
			continue
		}
		for _, protocol := range protocolsOf(0) {
			key = fmt.Append(key, c.pod.numbers(Port{Protocol: protocol, Name: name}))
		}
	}
	return string(key)
}

// tierRules returns the rules in the order of their evaluation, up to the first one that matches all connections.
func (c *tierClass) tierRules() (tierRules []tierRule) {
	for i, d := range c.drafts {
		if d.admitted {
			tierRules = append(tierRules, d.tierRulesFor(c.direction, c.pod, c.subjects[i].sure)...)
		} else {
			tierRules = append(tierRules, d.refusedRules(c.direction)...)
		}
	}
	if i := slices.IndexFunc(tierRules, func(s tierRule) bool { return s.with == allowRule{} }); i >= 0 {
		tierRules = tierRules[:i+1]
	}
	// Most rules have a step for unknown pods, which an earlier step often covers.
	seen := map[allowRule]bool{}
	return slices.DeleteFunc(tierRules, func(s tierRule) bool {
		covered := s.ofUnknownPods && (seen[s.with] || seen[allowRule{set: s.with.set}])
		seen[s.with] = true
		return covered
	})
}

// A tierChain has the rules of one tier. Its name derives from its content, as for a [chain].
type tierChain struct {
	name      string
	tierRules []tierRule
	portTree  portTree
}

// all returns the tier rules. Like the other methods, it takes nil for a tier without any.
func (s *tierChain) all() []tierRule {
	if s == nil {
		return nil
	}
	return s.tierRules
}

func (s *tierChain) has(a Action) bool {
	return slices.ContainsFunc(s.all(), func(s tierRule) bool { return s.action == a })
}

// decide returns the action of the first tier rule that matches, and otherwise Pass.
func (s *tierChain) decide(matches func(allowRule) bool) Action {
	for _, s := range s.all() {
		if matches(s.with) {
			return s.action
		}
	}
	return Pass
}

func (c *tierClass) tierChain() *tierChain {
	tierRules := c.tierRules()
	if len(tierRules) == 0 {
		return nil
	}
	var content []byte
	for _, s := range tierRules {
		content = fmt.Appendf(content, "%q %q\n", s.describe(c.direction), s.with.set)
	}
	kind := map[Tier]string{Admin: "admin_", Baseline: "baseline_"}[tierRules[0].policy.tier()]
	return &tierChain{name: nameFor(kind+c.direction.String(), string(content)), tierRules: tierRules}
}

// layers are the parts of a chain of a pod with cluster policies. Each may be nil, and own or baseline is nil.
type layers struct {
	admin    *tierChain
	own      *chain // by the policies of the namespace
	baseline *tierChain
}

// isNeeded reports whether a tier chain changes a verdict. Without a later denial, an Accept is like the end of the
// tier.
func (s *tierChain) isNeeded(laterDenials bool) bool {
	return s.has(Deny) || laterDenials && s.has(Accept)
}

// manyPaths limits the product of the number of rules of a tier chain and the number of its accepting rules.
const manyPaths = 100

// needsSecondHook reports whether a tier chain is too long to repeat itself after each Accept. A kernel without a cache
// for that follows each path through the chains at a commit.
func (s *tierChain) needsSecondHook() bool {
	if s == nil || s.portTree.segments != nil || s.tierRules[0].policy.tier() != Admin {
		return false
	}
	accepting := 0
	for _, s := range s.tierRules {
		if s.action == Accept {
			accepting++
		}
	}
	return accepting*len(s.tierRules) > manyPaths
}

// layer puts the cluster policies around the chains of r. A pod that only they select is isolated if they can deny it
// a connection.
func (x *index) layer(r *Rules) {
	built, used := map[*tierClass]*tierChain{nil: nil}, map[string]*tierChain{}
	chainOf := func(c *tierClass, laterDenials bool) *tierChain {
		s, done := built[c]
		if !done {
			s = c.tierChain()
			built[c] = s
		}
		if !s.isNeeded(laterDenials) {
			return nil
		}
		if used[s.name] == nil {
			used[s.name] = s
			x.addSets(r, s.tierRules)
		}
		return used[s.name]
	}
	var chains [directions]map[layers]*chain
	for d := range directions {
		chains[d] = map[layers]*chain{}
		for a, t := range x.tiered[d] {
			l := layers{own: r.isolated[d][a]}
			if l.own == nil {
				l.baseline = chainOf(t.baseline, false)
			}
			l.admin = chainOf(t.admin, l != layers{})
			if l.admin == nil && l.baseline == nil {
				continue
			}
			if chains[d][l] == nil {
				chains[d][l] = &chain{layers: l, forbids: l.admin.has(Deny)}
			}
			r.isolated[d][a] = chains[d][l]
		}
	}
	x.plans = planTrees(used, r.sets, x.plans)
	x.inBudget = x.partsInBudget()
	for name, s := range used {
		s.portTree = x.plans[name].portTree(name, x.inBudget, r.sets)
	}
	for d := range directions {
		for l, c := range chains[d] {
			c.name = nameFor(d.String(), l.content())
		}
	}
}

// content is equal for layers with the same rules.
func (l layers) content() (names string) {
	for _, s := range []*tierChain{l.admin, l.baseline} {
		if s != nil {
			names += s.name + s.portTree.name
		}
	}
	if l.own != nil {
		names += l.own.name
	}
	return names
}

func (x *index) addSets(r *Rules, tierRules []tierRule) {
	for _, s := range tierRules {
		x.clusterDrafts[s.policy].sets.copyTo(r.sets, s.with.set)
	}
}
