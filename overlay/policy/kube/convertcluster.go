package kube

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/cnikit/cnikit/overlay/policy"
)

// ConvertNode converts a Node for [policy.Compile] and [policy.Sink], with the IP addresses from its status.
// It does not change n.
func ConvertNode(n *corev1.Node) policy.Node {
	node := policy.Node{Name: n.Name, Labels: policy.NewLabels(n.Labels)}
	for _, address := range n.Status.Addresses {
		if a, err := netip.ParseAddr(address.Address); err == nil { // the others are host names
			node.Addresses = append(node.Addresses, a)
		}
	}

	slices.SortFunc(node.Addresses, netip.Addr.Compare)
	node.Addresses = slices.Compact(node.Addresses)
	return node
}

// These types mirror the ClusterNetworkPolicy API, whose own module needs a newer Go and would drop unknown fields.
// The subject and each rule are decoded separately, so that an error affects only that part.
type (
	clusterSpec struct {
		Tier     string `json:"tier"`
		Priority *int64 `json:"priority"`
		Subject  any    `json:"subject"`
		Ingress  []any  `json:"ingress"`
		Egress   []any  `json:"egress"`
	}
	clusterSubject struct {
		Namespaces *metav1.LabelSelector `json:"namespaces"`
		Pods       *namespacedPods       `json:"pods"`
	}
	namespacedPods struct {
		NamespaceSelector metav1.LabelSelector `json:"namespaceSelector"`
		PodSelector       metav1.LabelSelector `json:"podSelector"`
	}
	clusterRule struct {
		Name      string            `json:"name"`
		Action    string            `json:"action"`
		From      []clusterSubject  `json:"from"`
		To        []egressPeer      `json:"to"`
		Protocols []clusterProtocol `json:"protocols"`
	}
	egressPeer struct {
		Namespaces  *metav1.LabelSelector `json:"namespaces"`
		Pods        *namespacedPods       `json:"pods"`
		Nodes       *metav1.LabelSelector `json:"nodes"`
		Networks    []string              `json:"networks"`
		DomainNames []string              `json:"domainNames"`
	}
	clusterProtocol struct {
		TCP       *clusterPorts `json:"tcp"`
		UDP       *clusterPorts `json:"udp"`
		SCTP      *clusterPorts `json:"sctp"`
		NamedPort string        `json:"destinationNamedPort"`
	}
	clusterPorts struct {
		DestinationPort *struct {
			Number *int64 `json:"number"`
			Range  *struct {
				Start int64 `json:"start"`
				End   int64 `json:"end"`
			} `json:"range"`
		} `json:"destinationPort"`
	}
)

const maxPriority = 1000

// ConvertClusterPolicy converts a v1beta1 or v1alpha2 ClusterNetworkPolicy for [policy.Compile] and [policy.Sink].
// object is the decoded JSON, such as the Object field of an Unstructured, and is not changed.
//
// A part that cannot be read or enforced fails closed, and [policy.ClusterPolicy.Validate] reports it. Examples are
// unknown fields and domainNames. An unknown field directly in the spec affects all rules.
func ConvertClusterPolicy(object map[string]any) policy.ClusterPolicy {
	metadata, _ := object["metadata"].(map[string]any)
	fields, _ := object["spec"].(map[string]any)
	var spec clusterSpec
	fault := decode(fields, &spec)
	if fault == nil && (spec.Priority == nil || *spec.Priority < 0 || *spec.Priority > maxPriority) {
		fault = fmt.Errorf("priority is %v; use a number from 0 to %d", cmp.Or(fields["priority"], "missing"), maxPriority)
	}

	tier, _ := fields["tier"].(string) // not spec.Tier: decoding stops at a value of the wrong type
	p := policy.ClusterPolicy{Tier: policy.Tier(tier)}
	p.Name, _ = metadata["name"].(string)
	if spec.Priority != nil {
		p.Priority = int32(min(max(*spec.Priority, 0), maxPriority))
	}
	if fault != nil {
		fault = fmt.Errorf("spec: %w", fault)
	}

	var subject clusterSubject
	err := decode(fields["subject"], &subject)
	if err == nil {
		p.Namespaces, p.Pods, err = subject.selectors()
	}
	if err != nil {
		p.Unsupported = "subject: " + err.Error()
	}

	p.Ingress = clusterRulesOf(fields["ingress"], "from", fault)
	p.Egress = clusterRulesOf(fields["egress"], "to", fault)
	if fault != nil && len(p.Ingress)+len(p.Egress) == 0 { // add a no-op rule, so that Validate reports the error
		p.Ingress = []policy.ClusterRule{{Action: policy.Accept, Unsupported: fault.Error()}}
	}
	return p
}

// decode converts a decoded JSON object to a struct, and rejects unknown fields.
func decode(value, into any) error {
	fields, ok := value.(map[string]any)
	if !ok {
		return errors.New("is missing, or is not an object; see the specification of ClusterNetworkPolicy")
	}

	err := runtime.DefaultUnstructuredConverter.FromUnstructuredWithValidation(fields, into, true)
	if strict, ok := runtime.AsStrictDecodingError(err); ok && len(strict.Errors()) > 0 {
		return fmt.Errorf("%w; correct or remove it", strict.Errors()[0])
	}
	if err != nil {
		return fmt.Errorf("a value has the wrong type (%w); see the specification of ClusterNetworkPolicy", err)
	}
	return nil
}

// clusterRulesOf converts the rules of one direction. peers names their peer field, "from" or "to". A non-nil fault
// marks every rule as unsupported.
func clusterRulesOf(value any, peers string, fault error) (rules []policy.ClusterRule) {
	list, ok := value.([]any)
	if !ok && value != nil {
		list = []any{nil} // an unreadable rule
	}

	for _, item := range list {
		fields, _ := item.(map[string]any)
		action, _ := fields["action"].(string)
		rule := policy.ClusterRule{Action: policy.Action(action)}
		rule.Name, _ = fields["name"].(string)

		var r clusterRule
		err := cmp.Or(fault, decode(item, &r))
		if err == nil {
			rule.Peers, err = r.peers(peers)
		}
		if err == nil {
			rule.Ports, err = r.ports()
		}
		if err != nil {
			rule.Peers, rule.Ports = nil, nil
			rule.Unsupported = err.Error()
		}
		rules = append(rules, rule)
	}
	return rules
}

func (s clusterSubject) selectors() (namespaces, pods policy.Selector, _ error) {
	switch {
	case (s.Namespaces == nil) == (s.Pods == nil):
		return nil, nil, errors.New("needs exactly one of namespaces and pods")
	case s.Pods == nil:
		return selectorOf(s.Namespaces), nil, nil
	}
	return selectorOf(&s.Pods.NamespaceSelector), selectorOf(&s.Pods.PodSelector), nil
}

// peers converts the peers in field, which is "from" or "to". It returns an error if the rule has the other field.
func (r clusterRule) peers(field string) (peers []policy.ClusterPeer, _ error) {
	if (field == "from" && r.To != nil) || (field == "to" && r.From != nil) {
		return nil, fmt.Errorf("has the peers of the other direction; list them in %q", field)
	}

	all := r.To
	for _, p := range r.From {
		all = append(all, egressPeer{Namespaces: p.Namespaces, Pods: p.Pods})
	}

	for i, p := range all {
		peer, err := p.convert()
		if err != nil {
			return nil, fmt.Errorf("%s[%d]: %w", field, i, err)
		}
		peers = append(peers, peer)
	}
	return peers, nil
}

// convert converts a peer. It leaves it to [policy.ClusterPolicy.Validate] to reject one with several kinds, or none.
func (p egressPeer) convert() (peer policy.ClusterPeer, err error) {
	if p.DomainNames != nil {
		return peer, errors.New("domainNames are not supported; use networks")
	}

	if p.Nodes != nil {
		nodes := selectorOf(p.Nodes)
		peer.Nodes = &nodes
	}
	for _, cidr := range p.Networks {
		prefix, err := netip.ParsePrefix(cidr)
		if err != nil {
			return peer, fmt.Errorf("networks has %q; write an IPv4 or IPv6 prefix such as 192.0.2.0/24", cidr)
		}
		peer.Networks = append(peer.Networks, prefix)
	}

	if p.Namespaces != nil || p.Pods != nil {
		peer.Namespaces = new(policy.Selector)
		*peer.Namespaces, peer.Pods, err = clusterSubject{p.Namespaces, p.Pods}.selectors()
	}
	return peer, err
}

// ports converts the rule's protocols, each of which must yield exactly one port or port range.
func (r clusterRule) ports() (ports []policy.Port, _ error) {
	for i, p := range r.Protocols {
		if p.NamedPort != "" {
			ports = append(ports, policy.Port{Name: p.NamedPort})
		}

		byProtocol := map[policy.Protocol]*clusterPorts{policy.TCP: p.TCP, policy.UDP: p.UDP, policy.SCTP: p.SCTP}
		for protocol, match := range byProtocol {
			if match == nil {
				continue
			}
			port, err := match.convert(protocol)
			if err != nil {
				return nil, fmt.Errorf("protocols[%d]: %w", i, err)
			}
			ports = append(ports, port)
		}

		if len(ports) != i+1 {
			return nil, fmt.Errorf("protocols[%d]: needs exactly one of tcp, udp, sctp and destinationNamedPort", i)
		}
	}
	return ports, nil
}

func (p clusterPorts) convert(protocol policy.Protocol) (policy.Port, error) {
	var first, last int64
	switch d := p.DestinationPort; {
	case d == nil:
		return policy.Port{Protocol: protocol}, nil
	case (d.Number == nil) == (d.Range == nil):
		return policy.Port{}, errors.New("destinationPort needs exactly one of number and range")
	case d.Range == nil:
		first, last = *d.Number, *d.Number
	default:
		first, last = d.Range.Start, d.Range.End
	}

	if first < 1 || last < first || last > math.MaxUint16 {
		return policy.Port{}, fmt.Errorf("destinationPort is %d-%d; use ascending numbers from 1 to 65535", first, last)
	}

	port := policy.Port{Protocol: protocol, Number: uint16(first)}
	if last > first {
		port.End = uint16(last)
	}
	return port, nil
}
