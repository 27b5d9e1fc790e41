package policy

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
)

// A ClusterPolicy has an administrator's rules for pods of any namespace, like Kubernetes' ClusterNetworkPolicy.
//
// In each direction, the first matching rule of the [Admin] tier decides. If none matches, or after a [Pass], the
// NetworkPolicies decide, provided they isolate the pod. Otherwise the first matching rule of the [Baseline] tier
// decides. If none matches there either, the connection is allowed.
type ClusterPolicy struct {
	Name     string
	Tier     Tier
	Priority int32 // lower numbers come first in the tier; ties are broken by name

	Namespaces, Pods Selector // the subject: the pods that match Pods, in the namespaces that match Namespaces
	Ingress, Egress  []ClusterRule

	// Unsupported says why a source cannot express the subject. The policy is then assumed to select every pod;
	// see [ClusterPolicy.Validate].
	Unsupported string
}

// A Tier says whether a [ClusterPolicy] is evaluated before or after the NetworkPolicies.
type Tier string

// The tiers are the same as in Kubernetes.
const (
	Admin    Tier = "Admin"
	Baseline Tier = "Baseline"
)

// A ClusterRule applies an action to the connections that match any of its peers and any of its ports.
type ClusterRule struct {
	Name   string // for messages; may be empty
	Action Action
	Peers  []ClusterPeer // at least one
	Ports  []Port        // empty: all protocols and ports; a Name without a Protocol matches each protocol

	// Unsupported is the reason why a source cannot express the rule, such as "domainNames are not supported".
	// The rule then fails closed, see [ClusterPolicy.Validate].
	Unsupported string
}

// An Action is the effect of a [ClusterRule] on one direction of a connection.
type Action string

// The actions are the same as in Kubernetes.
const (
	Accept Action = "Accept"
	Deny   Action = "Deny"
	Pass   Action = "Pass" // skips the rest of the tier
)

// A ClusterPeer selects the other end of a connection. It has exactly one of Namespaces, Nodes and Networks.
type ClusterPeer struct {
	Namespaces *Selector      // the pods of these namespaces
	Pods       Selector       // with Namespaces: only these pods
	Nodes      *Selector      // the addresses of these nodes
	Networks   []netip.Prefix // these addresses, which may also belong to pods or nodes

	// A new kind of peer needs a case wherever peers are interpreted: validate below, the compiler
	// (compile_tierrules.go), its budget (compile_budget.go), explain_rules.go, alike.go, the conversion and the
	// watches in kube (convertcluster.go, cluster.go, demand.go), and overlay/agent/internal/manifest.
}

// A Node is a node of the cluster, as a peer of cluster policies.
type Node struct {
	Name      string
	Labels    Labels
	Addresses []netip.Addr
}

// Validate returns the first error in a policy. Errors never allow a connection:
//
//   - An invalid or unsupported rule is omitted if its action is Accept. Otherwise it denies all connections.
//   - A policy with an invalid or unsupported subject applies to all pods, and one with an unknown tier goes into the
//     Admin tier. Both lose their Accept rules, and their other rules deny.
func (p ClusterPolicy) Validate() error {
	if err := p.validateSubject(); err != nil {
		return fmt.Errorf("cluster policy %s applies to all pods, and only denies: %w", p.Name, err)
	}
	if p.Tier != p.tier() {
		return fmt.Errorf("cluster policy %s comes before NetworkPolicies, and only denies: tier %q is unknown; "+
			"use Admin or Baseline", p.Name, p.Tier)
	}

	for d := range directions {
		for i, r := range p.rules(d) {
			switch err := r.validate(); {
			case err == nil:
			case r.Action == Accept:
				return fmt.Errorf("cluster policy %s: %v[%d] is omitted: %w", p.Name, d, i, err)
			default:
				return fmt.Errorf("cluster policy %s: %v[%d] denies all connections: %w", p.Name, d, i, err)
			}
		}
	}

	return nil
}

// MaySelect reports whether the policy has rules and may select pods in the namespace.
func (p ClusterPolicy) MaySelect(n Namespace) bool {
	return len(p.Ingress)+len(p.Egress) > 0 && (p.validateSubject() != nil || p.Namespaces.Matches(n.Labels))
}

// tier returns the tier in which the policy is enforced.
func (p ClusterPolicy) tier() Tier {
	if p.Tier == Baseline {
		return Baseline
	}
	return Admin
}

func (p ClusterPolicy) rules(d direction) []ClusterRule {
	if d == ingress {
		return p.Ingress
	}
	return p.Egress
}

func (p ClusterPolicy) validateSubject() error {
	if p.Unsupported != "" {
		return errors.New(p.Unsupported)
	}
	return cmp.Or(p.Namespaces.validate(), p.Pods.validate())
}

func (r ClusterRule) validate() error {
	switch {
	case r.Unsupported != "":
		return errors.New(r.Unsupported)
	case r.Action != Accept && r.Action != Deny && r.Action != Pass:
		return fmt.Errorf("action %q is unknown; use Accept, Deny or Pass", r.Action)
	case len(r.Peers) == 0:
		return errors.New("has no peers; list at least one")
	}

	for i, p := range r.Peers {
		if err := p.validate(); err != nil {
			return fmt.Errorf("peer %d: %w", i, err)
		}
	}

	onlyPods := !slices.ContainsFunc(r.Peers, func(p ClusterPeer) bool { return p.Namespaces == nil })
	ports := slices.Clone(r.Ports)
	for i, p := range ports {
		if p.Name == "" {
			continue
		}
		if !onlyPods {
			return fmt.Errorf("ports[%d]: nodes and networks do not have a port named %q; use its number", i, p.Name)
		}
		ports[i].Protocol = cmp.Or(p.Protocol, TCP) // no protocol means all three, but Rule.validate requires one
	}
	return Rule{Ports: ports}.validate()
}

func (p ClusterPeer) validate() error {
	pods := p.Namespaces != nil
	nodes := p.Nodes != nil
	networks := len(p.Networks) > 0

	switch {
	case pods && !nodes && !networks:
		return slices.Concat(*p.Namespaces, p.Pods).validate()
	case pods || nodes == networks || len(p.Pods) > 0:
		return errors.New("needs exactly one of namespaces, pods with namespaces, nodes and networks")
	case nodes:
		return p.Nodes.validate()
	}

	for _, prefix := range p.Networks {
		if !prefix.IsValid() || prefix.Addr().Is4In6() {
			return fmt.Errorf("the networks contain %v; write an IPv4 or IPv6 prefix such as 192.0.2.0/24", prefix)
		}
	}
	return nil
}
