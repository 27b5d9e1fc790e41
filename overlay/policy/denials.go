package policy

import (
	"errors"
	"maps"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// deny returns the verdict of a rule that denies a packet, in any chain of the path.
func (w packetPath) deny() nft.Expr { return nft.Goto(w.name("deny_" + w.direction.String())) }

// forbid is like deny, but drops the packet even if the pod's namespace is in audit mode. A chain that uses it must set
// [chain].forbids.
func (w packetPath) forbid() nft.Expr { return nft.Goto(w.name("forbid_" + w.direction.String())) }

// denialRules returns the rules that precede a drop. They accept the packets that are exempt from policies, and those
// of the audited pods in the set that passing names. They count and log the rest.
func (w packetPath) denialRules(c Config, passing func(family) string) []nft.Rule {
	rules := append([]nft.Rule{acceptDiscovery(isIPv6(), neighborSolicitation)}, acceptRelated()...)

	viaService := uint32(statusDNAT)
	if w.replies { // with IPVS, conntrack shows only that kube-proxy has masqueraded the connection
		viaService |= statusSNAT
	}
	for _, f := range families() {
		rules = append(rules, rule("a pod to itself", nft.Accept(), f.only, nft.Has(nft.Status, viaService),
			nft.In(f.hairpins(), f.source, f.dest)))
	}

	// A tenant's address may equal that of an isolated pod.
	rules = append(rules, rule("frames of layer 2 segments", nft.Accept(),
		ruleset.OfSegment(nft.InGroup), ruleset.OfSegment(nft.OutGroup)))

	if c.Audit != nil {
		rules = append(rules, w.auditRules(c, passing)...)
	}

	return append(rules, rule("count and log", nft.Jump(outcome{packetPath: w}.String())))
}

// auditRules returns the rules that let the packets of the audited pods pass.
func (w packetPath) auditRules(c Config, passing func(family) string) (rules []nft.Rule) {
	pass := nft.Goto("pass_" + w.String())
	for _, f := range families() {
		pod, _ := w.ends(f)
		rules = append(rules, rule("audit mode", pass, f.only, nft.In(passing(f), pod)))

		// The chains of the pods are shared with the paths after SNAT, and so are those in which they deny a packet.
		if !c.SkipOwnNode && w.direction == egress && !w.afterSNAT {
			translated := nft.Has(nft.Status, statusSNAT)
			rules = append(rules, rule("audit mode", pass, f.only, translated, nft.In(passing(f), f.client)))
		}
	}
	return rules
}

// An outcome is what happens to a denied packet. It also names the chain that counts and logs the packet.
type outcome struct {
	packetPath
	audited bool // it passes
}

func (o outcome) String() string {
	if o.audited {
		return "audited_" + o.packetPath.String()
	}
	return "denied_" + o.packetPath.String()
}

// original returns the outcome for the packets from the client. Replies share its counters and sets.
func (o outcome) original() outcome { return outcome{packetPath{direction: o.direction}, o.audited} }

func (c Config) outcomes() (all []outcome) {
	for _, w := range packetPaths() {
		all = append(all, outcome{packetPath: w})
		if c.Audit != nil {
			all = append(all, outcome{packetPath: w, audited: true})
		}
	}
	return all
}

// addDenials adds the chains, sets and counters for denied packets. add builds a chain unless the last table has it.
func (l *layout) addDenials(c Config, add func(string, func() nft.Chain)) {
	l.addAudit(c)
	l.addRevoked()
	l.Counters = map[string]bool{}

	for _, w := range packetPaths() {
		dropping := func(passing func(family) string) func() nft.Chain {
			return func() nft.Chain {
				return nft.Chain{Rules: append(w.denialRules(c, passing), rule("denied", nft.Drop()))}
			}
		}
		add("deny_"+w.String(), dropping(w.inAudit))
		add("forbid_"+w.String(), dropping(w.unenforced))
	}

	logs := c.LogGroup != 0 && l.lacks == lacksNothing
	for _, o := range c.outcomes() {
		add(o.String(), func() (chain nft.Chain) {
			if l.lacks != lacksCounters {
				chain.Rules = o.countRules()
			}
			if o.replies && !o.audited {
				chain.Rules = append(chain.Rules, revokedRules()...)
			}
			if logs {
				chain.Rules = append(chain.Rules, o.logRules(c.LogGroup)...)
			}
			return chain
		})

		if o.audited {
			add("pass_"+o.packetPath.String(), func() nft.Chain {
				return nft.Chain{Rules: []nft.Rule{rule("count and log", nft.Jump(o.String())), rule("audited", nft.Accept())}}
			})
		}
		if l.lacks != lacksCounters && !o.replies {
			l.addCounters(o, c.Audit)
		}
	}

	if logs {
		l.addLog(c)
	}
}

// countRules returns the rules that count packets by the pod's namespace. They use a map of counters, not a verdict
// map, because each commit makes the kernel walk every path from a hook: from every denying rule to every element.
func (o outcome) countRules() (rules []nft.Rule) {
	for _, f := range families() {
		pod, _ := o.ends(f)
		rules = append(rules, rule("count", nft.CountBy(o.original().String()+f.suffix, pod), f.only))
	}
	return rules
}

// addCounters adds a counter for each namespace whose pods can have the outcome, and maps from pod IPs to the counters.
func (l *layout) addCounters(o outcome, audit *Audit) {
	names := map[string]string{} // by namespace
	for _, f := range families() {
		set := l.isolatedIf(o.direction, f, func(a netip.Addr) bool {
			if o.audited {
				return audit.lifts(l.rules, a, notForbidden)
			}
			return audit.enforces(l.rules, o.direction, a)
		})

		set.Type.Counts = true
		for i, key := range set.Keys {
			namespace := l.rules.owners[addressIn(key)].namespace
			if names[namespace] == "" {
				names[namespace] = counterName(o, namespace)
				l.Counters[names[namespace]] = true
			}
			set.Keys[i].Counts, set.Keys[i].Jump = true, names[namespace]
		}
		l.Sets[o.String()+f.suffix] = set
	}
}

// A lack is an optional nftables feature that the kernel does not support. Each value includes the earlier ones.
type lack int

const (
	lacksNothing lack = iota
	lacksLog
	lacksCounters
)

// without rebuilds the layout without the features that the kernel lacks. It keeps the revision.
func (l layout) without(lacks lack, c Config) layout {
	l.lacks = lacks
	l.Chains = maps.Clone(l.Chains)
	for _, o := range c.outcomes() {
		delete(l.Chains, o.String()) // or next would reuse the chain
	}

	n := l.next(l.rules, c)
	n.revision = l.revision
	return n
}

// write updates the table to want, with the given sets of isolated ports. If the kernel cannot count or log, it removes
// these features from want and tries again.
func (k *kernel) write(w *nft.Conn, have nft.Table, want *layout, isolatedPorts map[string]nft.Set) error {
	if !maps.Equal(have.Counters, want.Counters) {
		// Save the final values of the counters that are about to be deleted. The next scrape reports any error.
		_ = k.totals.collect(w, want.rules)
		defer func() { _ = k.totals.collect(w, want.rules) }()
	}

	err := w.Repair(have, withSets(want.Table, isolatedPorts))
	if err == nil {
		return nil
	}

	lacks := k.probeLack(w)
	if lacks <= want.lacks {
		return err
	}

	*want = want.without(lacks, k.Config)
	return w.Repair(have, withSets(want.Table, isolatedPorts))
}

// probeLack tries sample tables with fewer and fewer features, and returns the smallest lack with which the kernel
// accepts one. It returns lacksNothing if no missing feature explains the failure.
func (k *kernel) probeLack(w *nft.Conn) lack {
	a := netip.MustParseAddr("192.0.2.1")
	sample := Compile(k.Node, denyAllCluster(k.Node, map[netip.Addr]Standing{a: {Ingress: true}}))

	for lacks := range lacksCounters + 1 {
		switch err := w.Try(layout{lacks: lacks}.next(sample, k.Config).Table); {
		case err == nil:
			return lacks
		case !errors.Is(err, errors.ErrUnsupported):
			return lacksNothing
		}
	}
	return lacksNothing
}

// adaptToKernel removes the features that a write has found to be unsupported from the desired table.
func (e *Enforcer) adaptToKernel(lacks lack) {
	if lacks > e.want.lacks {
		e.want = e.want.without(lacks, e.config)
		e.index.problemsStale = true
		e.table.Replace(map[string]layout{e.config.table(): e.want})
	}
}
