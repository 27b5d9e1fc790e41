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

// classifyTiers finds the cluster policies of each local address, and the number of steps that each adds to the chains.
func (x *index) classifyTiers() {
	known := x.clusterDrafts
	x.clusterDrafts, x.tiered = nil, [directions]map[netip.Addr]tiers{}
	if len(x.clusterPolicies) == 0 {
		return
	}
	x.clusterDrafts, x.tiered = map[*ClusterPolicy]*draft{}, [directions]map[netip.Addr]tiers{{}, {}}
	classes := map[string]*tierClass{}
	classOf := func(d direction, pod *Pod, subjects []subject) *tierClass {
		if len(subjects) == 0 {
			return nil
		}
		c := &tierClass{direction: d, subjects: subjects, pod: pod}
		for _, s := range subjects {
			if x.clusterDrafts[s.policy] == nil {
				x.clusterDrafts[s.policy] = known[s.policy]
				if known[s.policy] == nil {
					x.clusterDrafts[s.policy] = newClusterDraft(s.policy)
				}
				x.clusterDrafts[s.policy].exceptions = 0
			}
			c.drafts = append(c.drafts, x.clusterDrafts[s.policy])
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
			d.exceptions += len(d.stepsFor(c.direction, c.pod, c.subjects[i].sure))
		}
	}
}

// key is equal for the addresses of one class.
func (c *tierClass) key() string {
	key := []byte(c.direction.String())
	var names []string
	for i, s := range c.subjects {
		key = strconv.AppendBool(strconv.AppendQuote(key, s.policy.Name), s.sure)
		for _, s := range c.drafts[i].steps[c.direction] {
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

// steps returns the steps in the order of their evaluation, up to the first one that matches all connections.
func (c *tierClass) steps() (steps []step) {
	for i, d := range c.drafts {
		if d.admitted {
			steps = append(steps, d.stepsFor(c.direction, c.pod, c.subjects[i].sure)...)
		} else {
			steps = append(steps, d.refusedSteps(c.direction)...)
		}
	}
	if i := slices.IndexFunc(steps, func(s step) bool { return s.with == grant{} }); i >= 0 {
		return steps[:i+1]
	}
	return steps
}

// A stack has the steps of one tier. Its name derives from its content, as for a [chain].
type stack struct {
	name     string
	steps    []step
	shortcut shortcut
}

// all returns the steps. Like the other methods, it takes nil for a tier without any.
func (s *stack) all() []step {
	if s == nil {
		return nil
	}
	return s.steps
}

func (s *stack) has(a Action) bool {
	return slices.ContainsFunc(s.all(), func(s step) bool { return s.action == a })
}

// decide returns the action of the first step that matches, and otherwise Pass.
func (s *stack) decide(matches func(grant) bool) Action {
	for _, s := range s.all() {
		if matches(s.with) {
			return s.action
		}
	}
	return Pass
}

func (c *tierClass) stack() *stack {
	steps := c.steps()
	if len(steps) == 0 {
		return nil
	}
	var content []byte
	for _, s := range steps {
		content = fmt.Appendf(content, "%q %q\n", s.describe(c.direction), s.with.group)
	}
	kind := map[Tier]string{Admin: "admin_", Baseline: "baseline_"}[steps[0].policy.tier()]
	return &stack{name: nameFor(kind+c.direction.String(), string(content)), steps: steps}
}

// layers are the parts of a chain of a pod with cluster policies. Each may be nil, and own or baseline is nil.
type layers struct {
	admin    *stack
	own      *chain // by the policies of the namespace
	baseline *stack
}

// isNeeded reports whether a stack changes a verdict. Without a later denial, an Accept is like the end of the tier.
func (s *stack) isNeeded(laterDenials bool) bool { return s.has(Deny) || laterDenials && s.has(Accept) }

// manyPaths limits the product of the number of steps of a stack and the number of its accepting steps.
const manyPaths = 100

// needsSecondHook reports whether a stack is too long to repeat itself after each Accept. A kernel without a cache for
// that follows each path through the chains at a commit.
func (s *stack) needsSecondHook() bool {
	if s == nil || s.shortcut.segments != nil || s.steps[0].policy.tier() != Admin {
		return false
	}
	accepting := 0
	for _, s := range s.steps {
		if s.action == Accept {
			accepting++
		}
	}
	return accepting*len(s.steps) > manyPaths
}

// layer puts the cluster policies around the chains of r. A pod that only they select is isolated if they can deny it
// a connection.
func (x *index) layer(r *Rules) {
	built, used := map[*tierClass]*stack{nil: nil}, map[string]*stack{}
	stackOf := func(c *tierClass, laterDenials bool) *stack {
		s, done := built[c]
		if !done {
			s = c.stack()
			built[c] = s
		}
		if !s.isNeeded(laterDenials) {
			return nil
		}
		if used[s.name] == nil {
			used[s.name] = s
			x.addGroups(r, s.steps)
		}
		return used[s.name]
	}
	var chains [directions]map[layers]*chain
	for d := range directions {
		chains[d] = map[layers]*chain{}
		for a, t := range x.tiered[d] {
			l := layers{own: r.isolated[d][a]}
			if l.own == nil {
				l.baseline = stackOf(t.baseline, false)
			}
			l.admin = stackOf(t.admin, l != layers{})
			if l.admin == nil && l.baseline == nil {
				continue
			}
			if chains[d][l] == nil {
				chains[d][l] = &chain{layers: l, forbids: l.admin.has(Deny)}
			}
			r.isolated[d][a] = chains[d][l]
		}
	}
	x.plans = planAll(used, r.groups, x.plans)
	x.afforded = x.afford()
	for name, s := range used {
		s.shortcut = x.plans[name].shortcut(name, x.afforded, r.groups)
	}
	for d := range directions {
		for l, c := range chains[d] {
			c.name = nameFor(d.String(), l.content())
		}
	}
}

// content is equal for layers with the same rules.
func (l layers) content() (names string) {
	for _, s := range []*stack{l.admin, l.baseline} {
		if s != nil {
			names += s.name + s.shortcut.name
		}
	}
	if l.own != nil {
		names += l.own.name
	}
	return names
}

func (x *index) addGroups(r *Rules, steps []step) {
	for _, s := range steps {
		if s.with.group != "" {
			r.groups[s.with.group] = x.clusterDrafts[s.policy].groups[s.with.group]
		}
	}
}
