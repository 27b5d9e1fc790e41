package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
)

// tiers holds the cluster policies of a local pod IP in one direction. A tier without policies is nil.
type tiers struct{ admin, baseline *tierClass }

// A tierClass has the cluster policies of one tier that some local pods share in one direction.
type tierClass struct {
	direction direction
	subjects  []subject
	drafts    []*draft // one for each subject
	pod       *Pod     // any pod of the class, to resolve named ports
}

// classifyTiers finds the cluster policies of each local address, and the number of tier rules that each adds to the
// chains.
func (x *index) classifyTiers() {
	known := x.clusterDrafts
	x.clusterDrafts = map[*ClusterPolicy]*draft{}
	x.tiered = [directions]map[netip.Addr]tiers{{}, {}}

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
				x.tiered[d][a] = tiers{admin: classOf(d, pod, all[:admins]), baseline: classOf(d, pod, all[admins:])}
			}
		}
	}

	for _, c := range classes {
		for i, d := range c.drafts {
			d.ruleCount += len(d.tierRulesFor(c.direction, c.pod, c.subjects[i].sure))
		}
	}
}

// key identifies the class: pod IPs with the same key can share a tier chain.
func (c *tierClass) key() string {
	key := strconv.AppendBool([]byte(c.direction.String()), c.pod.skipsUnknownPeers())
	var names []string
	for i, s := range c.subjects {
		key = strconv.AppendBool(appendName(key, s.policy.Name), s.sure)
		for _, s := range c.drafts[i].tierRules[c.direction] {
			if s.named != "" {
				names = append(names, s.named)
			}
		}
	}

	// A named ingress port may have a different number in each pod.
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if !c.pod.resolvesPort(name) {
			key = append(key, " unknown"...)
			continue
		}
		for _, protocol := range protocolsOf(0) {
			key = fmt.Append(key, c.pod.portNumbers(Port{Protocol: protocol, Name: name}))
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

	if i := slices.IndexFunc(tierRules, func(s tierRule) bool { return s.match == allowRule{} }); i >= 0 {
		tierRules = tierRules[:i+1]
	}

	// Most source rules have a tier rule for unknown pods. Drop it if an earlier rule already covers it, as is common.
	seen := map[allowRule]bool{}
	return slices.DeleteFunc(tierRules, func(s tierRule) bool {
		covered := s.ofUnknownPods && (seen[s.match] || seen[allowRule{set: s.match.set}])
		seen[s.match] = true
		return covered
	})
}

// A tierChain has the rules of one tier. Its name derives from its content, as for a [chain].
type tierChain struct {
	name      string
	tierRules []tierRule
	portTree  portTree
}

// all returns the tier rules. As for the other methods, a nil receiver is an empty tier.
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
		if matches(s.match) {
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
		content = fmt.Appendf(content, "%q %q\n", s.describe(c.direction), s.match.set)
	}
	kind := map[Tier]string{Admin: "admin_", Baseline: "baseline_"}[tierRules[0].policy.tier()]
	return &tierChain{name: nameFor(kind+c.direction.String(), string(content)), tierRules: tierRules}
}

// layers are the parts of a pod's chain if cluster policies apply. Any may be nil; own and baseline are never both set.
type layers struct {
	admin    *tierChain
	own      *chain // the allow rules from NetworkPolicies
	baseline *tierChain
}

// isNeeded reports whether a tier chain can change a verdict. An Accept matters only if a later layer can deny.
func (s *tierChain) isNeeded(laterDenials bool) bool {
	return s.has(Deny) || (laterDenials && s.has(Accept))
}

// manyPaths limits a tier chain's number of rules times its number of Accept rules; see needsSecondHook.
const manyPaths = 100

// needsSecondHook reports whether the second pass must be a base chain of its own, because an Admin tier without a port
// tree is too long for each Accept to jump to it. Kernels that do not cache chain validation walk every path through
// the chains on each commit.
func (s *tierChain) needsSecondHook() bool {
	if s == nil || s.portTree.segments != nil || s.tierRules[0].policy.tier() != Admin {
		return false
	}

	accepting := 0
	for _, rule := range s.tierRules {
		if rule.action == Accept {
			accepting++
		}
	}
	return accepting*len(s.tierRules) > manyPaths
}

// addTiers wraps the chains of r in the Admin and Baseline tiers. A pod that only cluster policies select is isolated
// if they can deny it a connection.
func (x *index) addTiers(r *Rules) {
	built := map[*tierClass]*tierChain{nil: nil}
	used := map[string]*tierChain{}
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
				l.baseline = chainOf(t.baseline, false) // no later layer can deny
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

	// Name the chains last, because the names depend on the port trees.
	for d := range directions {
		for l, c := range chains[d] {
			c.name = nameFor(d.String(), l.content())
		}
	}
}

// content returns the text from which the chain's name is derived. Layers with the same rules have the same text.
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
		x.clusterDrafts[s.policy].sets.copyTo(r.sets, s.match.set)
	}
}
