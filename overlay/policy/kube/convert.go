package kube

import (
	"cmp"
	"maps"
	"math"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/overlay/policy"
)

// ConvertPod converts a Pod for [policy.Compile] and [policy.Sink]. It does not change p.
//
// It reports false for a Pod that cannot have IPs of its own: it is unscheduled, uses hostNetwork, or has finished and
// only lists its former IPs. Pass such a result to Delete, because the Pod may have counted before.
//
// The UID of a static pod is the UID that its kubelet uses. The named ports include the ports of sidecars, but not of
// other init containers. Since is the start of the latest sandbox. Only a [Source] reads the addresses that a
// [Publisher] has written, because they must be checked against the Pod CIDRs.
func ConvertPod(p *corev1.Pod) (pod policy.Pod, counts bool) {
	pod = policy.Pod{
		Namespace: p.Namespace, Name: p.Name, Node: p.Spec.NodeName, Labels: policy.NewLabels(p.Labels),
		Terminating: p.DeletionTimestamp != nil, Since: p.CreationTimestamp.Time,
		UID: cmp.Or(p.Annotations[corev1.MirrorPodAnnotationKey], string(p.UID)), // a static pod has another UID on its node
	}

	for _, c := range p.Status.Conditions { // after a reboot, old Pods get new addresses
		if c.Type == corev1.PodReadyToStartContainers && c.Status == corev1.ConditionTrue {
			pod.Since = c.LastTransitionTime.Time
		}
	}

	ips := p.Status.PodIPs
	if len(ips) == 0 && p.Status.PodIP != "" { // the API server sets both, but a transform or a fake may not
		ips = []corev1.PodIP{{IP: p.Status.PodIP}}
	}
	for _, ip := range ips {
		if a, err := netip.ParseAddr(ip.IP); err == nil {
			pod.Addresses = append(pod.Addresses, a)
		}
	}

	for _, c := range p.Spec.Containers {
		pod.Ports = appendNamed(pod.Ports, c.Ports)
	}
	for _, c := range p.Spec.InitContainers {
		if c.RestartPolicy != nil && *c.RestartPolicy == corev1.ContainerRestartPolicyAlways { // a sidecar
			pod.Ports = appendNamed(pod.Ports, c.Ports)
		}
	}

	finished := p.Status.Phase == corev1.PodSucceeded || p.Status.Phase == corev1.PodFailed
	return pod, pod.Node != "" && !p.Spec.HostNetwork && !finished
}

func appendNamed(named []policy.NamedPort, ports []corev1.ContainerPort) []policy.NamedPort {
	for _, p := range ports {
		if p.Name != "" {
			named = append(named,
				policy.NamedPort{Name: p.Name, Protocol: protocolOf(p.Protocol), Number: uint16(p.ContainerPort)})
		}
	}
	return named
}

// ConvertNamespace converts a Namespace for [policy.Compile] and [policy.Sink]. Like the API server, it sets
// the label kubernetes.io/metadata.name. It does not change n.
func ConvertNamespace(n *corev1.Namespace) policy.Namespace {
	labels := make(map[string]string, len(n.Labels)+1)
	maps.Copy(labels, n.Labels)
	labels[corev1.LabelMetadataName] = n.Name
	return policy.Namespace{Name: n.Name, Labels: policy.NewLabels(labels)}
}

func namespaceOf(n *corev1.Namespace) (policy.Namespace, bool) { return ConvertNamespace(n), true }

func policyOf(p *networkingv1.NetworkPolicy) (policy.Policy, bool) { return Convert(p), true }

// Convert converts a NetworkPolicy for [policy.Compile], and applies the API server's defaults.
// Values that it cannot read become invalid values, which [policy.Policy.Validate] reports. It does not change p.
func Convert(p *networkingv1.NetworkPolicy) policy.Policy {
	converted := policy.Policy{Namespace: p.Namespace, Name: p.Name, Pods: selectorOf(&p.Spec.PodSelector)}
	types := p.Spec.PolicyTypes

	if len(types) == 0 || slices.Contains(types, networkingv1.PolicyTypeIngress) {
		converted.Ingress = &policy.Isolation{}
		for _, r := range p.Spec.Ingress {
			converted.Ingress.Allow = append(converted.Ingress.Allow, ruleOf(r.From, r.Ports))
		}
	}

	impliedEgress := len(types) == 0 && len(p.Spec.Egress) > 0
	if impliedEgress || slices.Contains(types, networkingv1.PolicyTypeEgress) {
		converted.Egress = &policy.Isolation{}
		for _, r := range p.Spec.Egress {
			converted.Egress.Allow = append(converted.Egress.Allow, ruleOf(r.To, r.Ports))
		}
	}

	return converted
}

func ruleOf(peers []networkingv1.NetworkPolicyPeer, ports []networkingv1.NetworkPolicyPort) (r policy.Rule) {
	for _, p := range peers {
		r.Peers = append(r.Peers, peerOf(p))
	}
	for _, p := range ports {
		r.Ports = append(r.Ports, portOf(p))
	}
	return r
}

func peerOf(p networkingv1.NetworkPolicyPeer) policy.Peer {
	peer := policy.Peer{Pods: selectorOf(p.PodSelector)}
	if p.NamespaceSelector != nil {
		namespaces := selectorOf(p.NamespaceSelector)
		peer.Namespaces = &namespaces
	}

	if p.IPBlock != nil {
		peer.Block = &policy.Block{Prefix: prefixOf(p.IPBlock.CIDR)}
		for _, cidr := range p.IPBlock.Except {
			peer.Block.Except = append(peer.Block.Except, prefixOf(cidr))
		}
	} else if p.PodSelector == nil && p.NamespaceSelector == nil {
		// This kind of peer is from a later Kubernetes version. An invalid block makes the rule allow nothing.
		peer.Block = &policy.Block{}
	}
	return peer
}

func prefixOf(cidr string) netip.Prefix {
	p, _ := netip.ParsePrefix(cidr) // the zero value is invalid
	return p
}

func selectorOf(s *metav1.LabelSelector) policy.Selector {
	if s == nil {
		return nil
	}

	selector := policy.Match(s.MatchLabels)
	for _, e := range s.MatchExpressions {
		selector = append(selector,
			policy.Requirement{Key: e.Key, Operator: policy.Operator(e.Operator), Values: slices.Clone(e.Values)})
	}
	return selector
}

// portOf converts a NetworkPolicy port. A number outside 1 to 65535 yields a port that fails validation.
func portOf(p networkingv1.NetworkPolicyPort) policy.Port {
	port := policy.Port{Protocol: policy.TCP}
	if p.Protocol != nil {
		port.Protocol = protocolOf(*p.Protocol)
	}

	valid := true
	number := func(n int32) uint16 {
		valid = valid && n >= 1 && n <= math.MaxUint16
		return uint16(n)
	}
	if p.Port != nil {
		port.Name = p.Port.StrVal
		if port.Name == "" {
			port.Number = number(p.Port.IntVal)
		}
	}
	if p.EndPort != nil {
		port.End = number(*p.EndPort)
	}

	if !valid {
		port.Number, port.End = 0, math.MaxUint16 // an invalid range; 0 alone would allow all ports
	}
	return port
}

func protocolOf(p corev1.Protocol) policy.Protocol {
	switch p {
	case corev1.ProtocolTCP, "":
		return policy.TCP
	case corev1.ProtocolUDP:
		return policy.UDP
	case corev1.ProtocolSCTP:
		return policy.SCTP
	}
	return 0
}
