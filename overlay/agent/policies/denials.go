package policies

import (
	"cmp"
	"errors"
	"flag"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/policy"
)

// defaultLogGroup is far from the low groups of nflog that ulogd and other network plugins use.
const defaultLogGroup = 9655

// defineDenials defines the flags for the log of denied packets and for audit mode.
func (s *settings) defineDenials(f *flag.FlagSet) {
	s.LogGroup, s.Audit.Namespaces = cmp.Or(s.LogGroup, defaultLogGroup), slices.Clone(s.Audit.Namespaces)
	f.BoolVar(&s.Log, "network-policy-log", s.Log,
		"log denied packets with the names of their pods, at the level info and at a limited rate")
	f.Var((*logGroup)(&s.LogGroup), "network-policy-log-group",
		"the `group` of nflog for that log; other programs of the node must not use it")
	f.BoolVar(&s.Audit.All, "network-policy-audit", s.Audit.All,
		"do not enforce any policy: count and log the packets that would be denied, and let them pass")
	f.Var((*namespaces)(&s.Audit.Namespaces), "network-policy-audit-namespaces",
		"the same for the pods of these `namespaces`, separated by commas; the denials of the tier Admin still hold")
}

func (o Options) audits() bool { return o.Audit.All || len(o.Audit.Namespaces) > 0 }

// withDenials adds the log and audit mode to the configuration of an enforcer.
func (o Options) withDenials(c policy.Config) policy.Config {
	c.Audit = &o.Audit
	if o.Log || o.audits() {
		// The agent's limit for similar lines would let one pod hide the others. The kernel has a fair one.
		c.LogGroup, c.Log = cmp.Or(o.LogGroup, defaultLogGroup), cli.LimitOnlyFaults(c.Log)
	}
	return c
}

// audited returns the sorted namespaces in audit mode; "*" is the whole cluster.
func (o Options) audited() []string {
	if o.Audit.All {
		return []string{"*"}
	}
	return slices.Compact(slices.Sorted(slices.Values(o.Audit.Namespaces)))
}

func (o Options) auditNotes() []string {
	switch {
	case o.Audit.All:
		return []string{"audit mode: no policy is enforced; denied packets are counted and logged, and pass"}
	case o.audits():
		return []string{"audit mode: denied packets are counted and logged, and pass, for the pods of the namespaces " +
			strings.Join(o.audited(), ", ")}
	}
	return nil
}

// denialMetrics avoids the label namespace, which Prometheus usually has for the namespace of the agent's pod.
func denialMetrics(e *policy.Enforcer, o Options) []agent.Metric {
	read := func(audited bool) func(func(float64, ...string)) {
		return func(add func(float64, ...string)) {
			all, _ := e.Denials() // the last values; the engine reports a kernel that cannot be read
			for _, d := range all {
				direction := "ingress"
				if d.Egress {
					direction = "egress"
				}
				if d.Audited == audited {
					add(float64(d.Packets), d.Namespace, direction)
				}
			}
		}
	}
	labels := []string{"pod_namespace", "direction"}
	return []agent.Metric{{
		Name: "cnikit_policy_denied_packets_total", Labels: labels, Read: read(false),
		Help: "Packets that the policies of this node's pods have dropped.",
	}, {
		Name: "cnikit_policy_audited_packets_total", Labels: labels, Read: read(true),
		Help: "Packets that the policies of this node's pods would have dropped without audit mode.",
	}, {
		Name: "cnikit_policy_audit_mode", Labels: labels[:1],
		Help: "1 for each namespace in audit mode; * is the whole cluster.",
		Read: func(add func(float64, ...string)) {
			for _, namespace := range o.audited() {
				add(1, namespace)
			}
		},
	}}
}

// logGroup is the value of the flag -network-policy-log-group.
type logGroup uint16

var _ flag.Value = (*logGroup)(nil)

// Set implements [flag.Value].
func (g *logGroup) Set(text string) error {
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return errors.New("is not a group of nflog; write a number from 1 to 65535")
	}
	*g = logGroup(n)
	return nil
}

// String implements [flag.Value].
func (g *logGroup) String() string { return strconv.Itoa(int(*g)) }
