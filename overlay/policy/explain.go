package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// Explain returns the verdict of each direction of a connection, and the rule that decides it. For a denial it also
// returns the rule that comes closest to allowing the connection, with the reasons why that rule does not match.
//
// Each verdict comes from the rules that [Compile] returns for the pod's node, so it accounts for invalid rules, reused
// IPs and the node's budget, which limits the size of its compiled policies. A pod without a node gets a whole node's
// budget to itself. A pod without IPs may have any address in [End].Within, and the verdict is [Unknown] if it depends
// on which one.
//
// It returns an error if a pod or a named port does not exist, or if the ends do not have a family in common.
func Explain(c Cluster, q Question) (Explanation, error) { return newSimulation(c).Explain(q) }

// Explain is like the function [Explain], but uses the enforcer's objects and attachments. Verdicts for local pods come
// from [Enforcer.Rules]; the others are marked as [Decision].Predicted.
//
// The source that feeds [Enforcer.Sink] may omit pods on other nodes. If the question refers to such pods by name or
// IP, pass them in others; they do not change the rules. Explain returns an error until the source has delivered all
// kinds of objects.
func (e *Enforcer) Explain(q Question, others ...Pod) (Explanation, error) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if len(e.missing) > 0 {
		return Explanation{}, fmt.Errorf("the %s have not been listed yet, so the rules are unknown", e.missing[0])
	}

	q.SkipOwnNode, q.Audit = e.config.SkipOwnNode, e.config.Audit
	return (&explainer{Question: q, known: e.index, enforced: true, others: others, simulate: e.predict}).explain()
}

// predict compiles the rules that the pod's node would have, and decides by them. It releases e.mu meanwhile, because
// another node's policies must not delay the rules of this one.
func (e *Enforcer) predict(ev evaluation) (Decision, error) {
	c := e.index.excerpt(ev.pod, ev.peer)

	e.mu.Unlock()
	defer e.mu.Lock()

	return newSimulation(c).decision(ev)
}

// An explainer answers one question.
type explainer struct {
	Question
	known    *index // identifies the ends
	enforced bool   // the rules of known are in force on its node
	others   []Pod

	simulate func(evaluation) (Decision, error) // judges a direction on the pod's node
	notes    []string
}

// excerpt copies the objects that the pod's node needs to judge a connection with the peer.
func (x *index) excerpt(pod, peer endpoint) (c Cluster) {
	for _, p := range []endpoint{pod, peer} {
		if p.pod != nil {
			c.Pods = append(c.Pods, *p.pod)
		}
		if labels, known := x.namespaces[p.Namespace]; known {
			c.Namespaces = append(c.Namespaces, Namespace{p.Namespace, labels})
		}
	}

	c.Policies, c.ClusterPolicies = copies(x.policies[pod.Namespace]), copies(x.clusterPolicies)
	c.Nodes, c.PodCIDRs = copies(x.listedNodes), copies(x.cidrs)
	return c
}

func copies[K comparable, T any](objects map[K]*T) (all []T) {
	for _, object := range objects {
		all = append(all, *object)
	}
	return all
}

func (e *explainer) note(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(e.notes, text) {
		e.notes = append(e.notes, text)
	}
}

// explain looks up both ends and the port, and judges the client's egress and the server's ingress in each IP family.
func (e *explainer) explain() (Explanation, error) {
	from, fromErr := e.identify(e.From)
	to, toErr := e.identify(e.To)
	if err := cmp.Or(fromErr, toErr); err != nil {
		return Explanation{}, err
	}

	protocol, port, err := parsePort(e.Port, to)
	if err != nil {
		return Explanation{}, err
	}

	pairs, err := e.pairs(from, to)
	if err != nil {
		return Explanation{}, err
	}

	var whole Explanation
	for _, pair := range pairs {
		from, to := pair[0], pair[1]
		c := Connection{
			From: from.End, To: to.End, Port: formatPort(protocol, port),
			Egress:  e.decide(evaluation{direction: egress, pod: from, peer: to, protocol: protocol, port: port}),
			Ingress: e.decide(evaluation{direction: ingress, pod: to, peer: from, protocol: protocol, port: port}),
		}
		c.Verdict = c.Egress.Verdict.and(c.Ingress.Verdict)
		whole.Verdict = whole.Verdict.and(c.Verdict)
		whole.Connections = append(whole.Connections, c)
	}

	whole.Notes = e.notes
	return whole, nil
}

// pairs returns the client and the server for each IP family to explain; see [Question].Family.
func (e *explainer) pairs(from, to endpoint) (pairs [][2]endpoint, _ error) {
	if e.Family != 0 && e.Family != 4 && e.Family != 6 {
		return nil, fmt.Errorf("family %d: is not known; use 4 or 6", e.Family)
	}

	for _, family := range []int{4, 6} {
		if !e.covers(family, from.isUnconstrained() && to.isUnconstrained()) {
			continue
		}

		a, aHas := from.inFamily(family)
		b, bHas := to.inFamily(family)
		if aHas && bHas {
			pairs = append(pairs, [2]endpoint{a, b})
		}
	}

	switch {
	case pairs != nil:
		return pairs, nil
	case e.Family != 0:
		return nil, fmt.Errorf("%s or %s has no IPv%d address; use the other family",
			from.short(), to.short(), e.Family)
	}
	return nil, fmt.Errorf("%s and %s do not have addresses of the same family, so they cannot connect",
		from.short(), to.short())
}

// covers reports whether the question is about an IP family. anywhere means that both ends may have any address.
func (e *explainer) covers(family int, anywhere bool) bool {
	if e.Family == 0 {
		return family == 4 || !anywhere
	}
	return family == e.Family
}

// exempt returns a decision and true if the rules do not apply to this direction, or if it cannot be judged.
func (e *explainer) exempt(ev evaluation) (Decision, bool) {
	pod, peer := ev.pod, ev.peer
	sameNode := peer.HostNetwork && peer.Node != "" && peer.Node == pod.Node

	verdict, reason := Allowed, ""
	switch {
	case pod.HostNetwork && pod.Name != "":
		reason = "policies do not apply to a pod with hostNetwork"
	case pod.HostNetwork:
		reason = "policies do not apply to a node"
	case pod.isUnknownPod() && pod.Node == "":
		verdict, reason = Unknown, "the address is in the Pod CIDRs, and its pod is not known"
	case pod.isUnknownPod():
		verdict, reason = Unknown, fmt.Sprintf("the pod of node %s at this address is not known", pod.Node)
	case !pod.isPod():
		reason = "the address does not belong to a known pod, so policies do not apply"
	case !peer.HostNetwork && pod.Namespace == peer.Namespace && pod.Name == peer.Name:
		reason = "a pod always reaches itself, also through a Service"
	case sameNode && ev.direction == ingress:
		reason = "a node always reaches its own pods"
	case sameNode && e.SkipOwnNode:
		reason = "policies do not apply to connections from a pod to its own node"
	case e.isEnforced(ev): // the rules in force have a verdict even for unknown labels
	case peer.isUnknownPod() || pod.pod == nil:
		verdict, reason = Unknown, "the labels of a pod are not known"
	}

	return Decision{Verdict: verdict, Reason: reason}, reason != ""
}

// isEnforced reports whether the rules in force judge a direction.
func (e *explainer) isEnforced(ev evaluation) bool {
	return e.enforced && e.known.local[ev.pod.Address] && ev.peer.Address.IsValid()
}

// decide judges one direction: by the rules in force if they cover the pod, and otherwise by compiling the rules that
// its node would have. It adds the caveats of such a simulation to e.notes.
func (e *explainer) decide(ev evaluation) Decision {
	if d, exempt := e.exempt(ev); exempt {
		return d
	}

	ev.audit = e.Audit
	if e.isEnforced(ev) {
		ev.index = e.known
		return ev.decision()
	}

	d, err := e.simulate(ev)
	if err != nil {
		return Decision{Verdict: Unknown, Reason: err.Error()}
	}

	d.Predicted = e.enforced
	if d.Predicted && ev.pod.Node != e.known.node {
		e.note("%v is predicted: only the node of %s knows the limits, settings and rules that apply", ev.direction,
			ev.pod.short())
	}

	mayBeOwnNode := ev.peer.HostNetwork && (ev.peer.Node == "" || ev.pod.Node == "")
	ownNodeIsExempt := ev.direction == ingress || e.SkipOwnNode
	if d.Verdict != Allowed && mayBeOwnNode && ownNodeIsExempt {
		e.note("this verdict assumes different nodes; %v is allowed if both ends are on one node", ev.direction)
	}
	return d
}

// An IsolatedPod is a local pod whose connections a policy can deny.
type IsolatedPod struct {
	Namespace, Name string
	Addresses       []netip.Addr

	// These name the policies that apply, in evaluation order. A cluster policy appears with its tier, as in Admin:name.
	// The list is empty for a direction that is not isolated.
	Ingress, Egress []string

	Audited bool // [Audit] lets its denied connections pass
}

// Isolated returns the isolated pods of [Enforcer.Rules], sorted by namespace and name.
func (e *Enforcer) Isolated() []IsolatedPod {
	e.mu.Lock()
	defer e.mu.Unlock()

	x, rules := e.index, e.want.rules
	if rules == nil {
		return nil
	}

	var pods []IsolatedPod
	for _, a := range slices.SortedFunc(maps.Keys(x.local), netip.Addr.Compare) {
		if !rules.isolates(a) {
			continue
		}

		owner := x.endpointAt(a)
		isOwner := func(p IsolatedPod) bool { return p.Namespace == owner.Namespace && p.Name == owner.Name }
		if n := slices.IndexFunc(pods, isOwner); n >= 0 {
			pods[n].Addresses = append(pods[n].Addresses, a)
			continue
		}

		owner.at = a
		names := func(d direction) []string { return evaluation{index: x, direction: d, pod: owner}.policyNames() }
		pods = append(pods, IsolatedPod{
			Namespace: owner.Namespace, Name: owner.Name, Addresses: []netip.Addr{a},
			Ingress: names(ingress), Egress: names(egress), Audited: e.config.Audit.lifts(rules, a, notForbidden),
		})
	}

	slices.SortFunc(pods, func(a, b IsolatedPod) int {
		return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name))
	})
	return pods
}
