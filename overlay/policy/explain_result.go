package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
)

// A Question is a connection that [Explain] judges.
type Question struct {
	From, To End

	// Port is a number (80, which means TCP), a number with a protocol (53/udp, 9000/sctp), a named port of the
	// destination pod (http, dns/udp), or icmp.
	Port string

	Family int // 4 or 6; 0: each family that both ends have, or IPv4 if both may have any address

	// These are the settings of the nodes, as in [Config]. [Enforcer.Explain] uses its own.
	SkipOwnNode bool
	Audit       *Audit
}

// An End is one end of a connection. A question needs Namespace and Name of a pod, or Address, or HostNetwork.
// An explanation has all fields that are known.
type End struct {
	Namespace string     `json:"namespace,omitempty"`
	Name      string     `json:"name,omitempty"`
	Address   netip.Addr `json:"address,omitzero"`

	// Node is the node that the end is on. With a bare Address, it means that an unknown pod there may have that IP.
	Node string `json:"node,omitempty"`
	// HostNetwork means that the end is a node or a hostNetwork pod.
	HostNetwork bool `json:"hostNetwork,omitempty"`

	// Within lists the possible addresses of an end that has none, such as the Pod CIDRs; empty: all addresses.
	// If the end is a bare Address inside these prefixes, an unknown pod may have that IP.
	Within []netip.Prefix `json:"within,omitempty"`
}

// A Verdict is the outcome for a connection, or for one of its directions.
type Verdict string

// These are the verdicts. When several are combined, the one that comes last in this list wins.
const (
	Allowed Verdict = "allowed"
	Audited Verdict = "audited" // would be denied, and passes because of [Audit]
	Unknown Verdict = "unknown" // depends on an address or a pod that is not known
	Denied  Verdict = "denied"
)

func (v Verdict) and(o Verdict) Verdict { return max(Allowed.rank(), v.rank(), o.rank()).verdict() }

// A rank is a verdict in one byte. Of two ranks, the greater one wins; 0 means no verdict.
type rank uint8

func verdictsByRank() []Verdict { return []Verdict{"", Allowed, Audited, Unknown, Denied} }

func (v Verdict) rank() rank { return rank(max(0, slices.Index(verdictsByRank(), v))) }

func (r rank) verdict() Verdict { return verdictsByRank()[r] }

func (v Verdict) phrase() string {
	if v == Audited {
		return "audited (would be denied, passes in audit mode)"
	}
	return string(v)
}

// An Explanation answers a [Question]. Its texts are meant for people and may change; its JSON keys are stable.
type Explanation struct {
	Verdict     Verdict      `json:"verdict"`
	Connections []Connection `json:"connections"`     // one for each family, IPv4 first
	Notes       []string     `json:"notes,omitempty"` // the assumptions and limits of the answer
}

// A Connection is the part of an explanation for one family. It passes only if both directions allow it.
type Connection struct {
	From    End      `json:"from"`
	To      End      `json:"to"`
	Port    string   `json:"port"` // such as 80/tcp or icmp
	Verdict Verdict  `json:"verdict"`
	Egress  Decision `json:"egress"`  // by the policies of From
	Ingress Decision `json:"ingress"` // by the policies of To
}

// A Decision is the verdict of one direction, with its reasons.
type Decision struct {
	Verdict Verdict `json:"verdict"`
	Reason  string  `json:"reason"`

	// Predicted means that the verdict does not come from this enforcer's own rules. The node that enforces the policies
	// may have less budget left, other settings, or other objects.
	Predicted bool `json:"predicted,omitempty"`

	Passed    []RuleRef `json:"passed,omitempty"`    // the Pass rules that matched on the way
	Isolating []string  `json:"isolating,omitempty"` // the NetworkPolicies as namespace/name, if they decide
	Rule      *RuleRef  `json:"rule,omitempty"`      // nil: no rule decides

	Nearest    *RuleRef   `json:"nearest,omitempty"`    // of a denial: the rule that comes closest to allowing it
	Mismatches []Mismatch `json:"mismatches,omitempty"` // of Nearest
}

// A RuleRef identifies a rule.
type RuleRef struct {
	Tier   Tier   `json:"tier,omitempty"` // empty for a [Policy]
	Policy string `json:"policy"`         // namespace/name, or the name of a [ClusterPolicy]
	Index  int    `json:"index"`          // among the rules of the direction, from 0
	Name   string `json:"name,omitempty"`
	Action Action `json:"action"` // as it is enforced
}

// A Mismatch is a reason why a rule does not allow a connection.
type Mismatch struct {
	// Kind is port, protocol, pod-labels, namespace, namespace-labels, node-labels, address, except, unknown (labels or
	// an address), invalid or budget.
	Kind string `json:"kind"`
	Text string `json:"text"`
}

// String returns a human-readable report, with the verdict on the first line.
func (e Explanation) String() string {
	var text strings.Builder
	text.WriteString(e.Verdict.phrase())
	if c := e.Connections; len(c) == 2 && c[0].Verdict != c[1].Verdict {
		fmt.Fprintf(&text, " (IPv4 %s, IPv6 %s)", c[0].Verdict, c[1].Verdict)
	}
	text.WriteString("\n")

	for i, c := range e.Connections {
		fmt.Fprintf(&text, "%s to %s, %s\n", c.From.describe(), c.To.describe(), c.Port)
		if first := e.Connections[0]; i > 0 && reflect.DeepEqual(first.Egress, c.Egress) &&
			reflect.DeepEqual(first.Ingress, c.Ingress) {
			text.WriteString("  the same\n")
			continue
		}
		c.Egress.write(&text, egress)
		c.Ingress.write(&text, ingress)
	}

	for _, note := range e.Notes {
		fmt.Fprintln(&text, "note:", note)
	}
	return text.String()
}

func (d Decision) write(text *strings.Builder, at direction) {
	verdict := d.Verdict.phrase()
	if d.Predicted {
		verdict += " (predicted)"
	}
	fmt.Fprintf(text, "  %v %s: %s\n", at, verdict, d.Reason)

	for _, r := range d.Passed {
		fmt.Fprintf(text, "    after Pass by %s\n", r.describe(at))
	}
	if d.Nearest != nil {
		fmt.Fprintf(text, "    nearest rule: %s\n", d.Nearest.describe(at))
	}
	for _, m := range d.Mismatches {
		fmt.Fprintf(text, "      %s: %s\n", m.Kind, m.Text)
	}
}

func (r RuleRef) describe(at direction) string {
	text := fmt.Sprintf("%v[%d]", at, r.Index)
	if r.Name != "" {
		text += fmt.Sprintf(" %q", r.Name)
	}
	if r.Tier == "" {
		return text + " of NetworkPolicy " + r.Policy
	}
	return fmt.Sprintf("%s of ClusterNetworkPolicy %s (tier %s)", text, r.Policy, r.Tier)
}

// short names an end in a sentence.
func (e End) short() string {
	switch {
	case e.Name != "":
		return "pod " + e.Namespace + "/" + e.Name
	case e.HostNetwork:
		return "node " + cmp.Or(e.Node, e.addressText())
	}
	return e.addressText()
}

// addressText describes the end's address, or its possible addresses.
func (e End) addressText() string {
	switch {
	case e.Address.IsValid():
		return e.Address.String()
	case len(e.Within) == 0:
		return "any address"
	}
	return "any address in " + enumerate(e.Within)
}

func (e End) describe() string {
	details := e.addressText()
	if e.Name == "" && (!e.HostNetwork || e.Node == "") {
		return e.short()
	}

	if e.Name != "" && e.Node != "" {
		details += " on " + e.Node
	}
	if e.Name != "" && e.HostNetwork {
		details += ", hostNetwork"
	}
	return e.short() + " (" + details + ")"
}

// enumerate joins the first few values of a list, and says how many more there are.
func enumerate[T any](values []T) string {
	const maxShown = 6
	var words []string
	for _, v := range values[:min(len(values), maxShown)] {
		words = append(words, fmt.Sprint(v))
	}
	if len(values) > maxShown {
		words = append(words, fmt.Sprintf("and %d more", len(values)-maxShown))
	}
	return strings.Join(words, ", ")
}
