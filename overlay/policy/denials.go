package policy

import (
	"errors"
	"maps"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// deny returns the verdict of a rule that denies a packet, in any chain of the path.
func (w packetPath) deny() nft.Expr { return nft.Goto(w.name("deny_" + w.direction.String())) }

// forbid is like deny, but holds in spite of the audit mode of the pod's namespace. Set [chain].forbids with it.
func (w packetPath) forbid() nft.Expr { return nft.Goto(w.name("forbid_" + w.direction.String())) }

// denial returns the rules before the drop of a denied packet. They accept the packets that no policy denies, and
// the packets of the pods in a set of audit mode. They count and log the others.
func (w packetPath) denial(c Config, passing func(family) string) []nft.Rule {
	rules := append([]nft.Rule{discovery(isIPv6(), neighborSolicitation)}, related()...)
	for _, f := range families() {
		rules = append(rules, rule("a pod to itself", nft.Accept(), f.only, nft.Has(nft.Status, statusDNAT),
			nft.In(f.hairpins(), f.source, f.dest)))
	}
	for _, f := range families() {
		if pod, _ := w.ends(f); c.Audit != nil {
			rules = append(rules, rule("audit mode", nft.Goto("pass_"+w.String()), f.only, nft.In(passing(f), pod)))
		}
	}
	return append(rules, rule("count and log", nft.Jump(outcome{packetPath: w}.String())))
}

// An outcome is what happens to a denied packet. The chain that counts and logs the packet has its name.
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
		all = append(all, outcome{w, false})
		if c.Audit != nil {
			all = append(all, outcome{w, true})
		}
	}
	return all
}

// addDenials adds the objects that denied packets reach. add builds a chain unless the last table has it.
func (l *layout) addDenials(c Config, add func(string, func() nft.Chain)) {
	l.addAudit(c)
	l.Counters = map[string]bool{}
	for _, w := range packetPaths() {
		dropping := func(passing func(family) string) func() nft.Chain {
			return func() nft.Chain { return nft.Chain{Rules: append(w.denial(c, passing), rule("denied", nft.Drop()))} }
		}
		add("deny_"+w.String(), dropping(w.inAudit))
		add("forbid_"+w.String(), dropping(w.unenforced))
	}
	logs := c.LogGroup != 0 && l.lacks == lacksNothing
	for _, o := range c.outcomes() {
		add(o.String(), func() (chain nft.Chain) {
			if l.lacks != lacksCounters {
				chain.Rules = o.counting()
			}
			if logs {
				chain.Rules = append(chain.Rules, o.logging(c.LogGroup)...)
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

// counting returns the rules that count by the namespace of the pod. They use a map of counters, and not of chains,
// because a commit makes the kernel follow each path from a hook: from each denying rule to each element.
func (o outcome) counting() (rules []nft.Rule) {
	for _, f := range families() {
		pod, _ := o.ends(f)
		rules = append(rules, rule("count", nft.CountBy(o.original().String()+f.suffix, pod), f.only))
	}
	return rules
}

// addCounters adds a counter for each namespace whose pods can have the outcome, and the maps that lead there.
func (l *layout) addCounters(o outcome, audit *Audit) {
	names := map[string]string{} // by namespace
	for _, f := range families() {
		set := l.isolatedIf(o.direction, f, func(a netip.Addr) bool {
			if o.audited {
				return audit.lifts(l.rules, a, false)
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

// A lack is a part of nftables that a kernel does not have. Each value includes the earlier ones.
type lack int

const (
	lacksNothing lack = iota
	lacksLog
	lacksCounters
)

// without returns the same rules for a kernel with a lack.
func (l layout) without(lacks lack, c Config) layout {
	l.lacks, l.Chains = lacks, maps.Clone(l.Chains)
	for _, o := range c.outcomes() {
		delete(l.Chains, o.String())
	}
	n := l.next(l.rules, c)
	n.revision = l.revision
	return n
}

// write updates the table to want, with these sets of isolated ports. If the kernel cannot count or log, it removes
// that from want.
func (k *kernel) write(w *nft.Conn, have nft.Table, want *layout, isolatedPorts map[string]nft.Set) error {
	if !maps.Equal(have.Counters, want.Counters) {
		_ = k.totals.collect(w, want.rules) // the last values of the counters that end; a scrape reports the error
		defer func() { _ = k.totals.collect(w, want.rules) }()
	}
	err := w.Repair(have, withSets(want.Table, isolatedPorts))
	if err == nil {
		return nil
	}
	lacks := k.probe(w)
	if lacks <= want.lacks {
		return err
	}
	*want = want.without(lacks, k.Config)
	return w.Repair(have, withSets(want.Table, isolatedPorts))
}

// probe returns the least lack that explains why the kernel refuses tables, if there is one.
func (k *kernel) probe(w *nft.Conn) lack {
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

// adapt makes the desired table fit a kernel that a write has found to have a lack.
func (e *Enforcer) adapt(lacks lack) {
	if lacks > e.want.lacks {
		e.want, e.index.problemsStale = e.want.without(lacks, e.config), true
		e.table.Replace(map[string]layout{e.config.table(): e.want})
	}
}
