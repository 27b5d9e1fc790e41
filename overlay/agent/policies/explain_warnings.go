package policies

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

	"github.com/cnikit/cnikit/overlay/agent/internal/manifest"
	"github.com/cnikit/cnikit/overlay/policy"
)

// usualServiceCIDR is the default of kubeadm.
const usualServiceCIDR = "10.96.0.0/12"

// warnOfAddresses warns if the verdict does not hold for the question without assumed Pod CIDRs.
func (s *scenario) warnOfAddresses(e policy.Explanation, anywhere policy.Question) {
	if other, err := policy.Explain(s.cluster(), anywhere); err == nil {
		if _, found := differing(e, other); found {
			s.warn("the verdict depends on the addresses of the pods, which are assumed; give -pod-cidrs")
		}
	}
}

// warnOfGaps names the objects that the manifests lack, if the policies may depend on them.
func (s *scenario) warnOfGaps(e policy.Explanation) {
	peers, c := s.peers(), e.Connections[0]
	byLabels := slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool {
		return p.Namespaces != nil &&
			slices.ContainsFunc(*p.Namespaces, func(r policy.Requirement) bool { return r.Key != corev1.LabelMetadataName })
	})
	for _, end := range []policy.End{c.From, c.To} {
		if byLabels && end.Name != "" && !end.HostNetwork &&
			!slices.ContainsFunc(s.Namespaces, func(n policy.Namespace) bool { return n.Name == end.Namespace }) {
			s.warn("the manifests lack the Namespace %s, so it has only the label %s", end.Namespace, corev1.LabelMetadataName)
		}
	}
	if len(s.Nodes) == 0 && (c.To.Name == "" || c.To.HostNetwork) &&
		slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool { return p.Nodes != nil }) {
		s.warn("the manifests lack Nodes, so peers with nodes do not match any address")
	}
	if len(s.Policies)+len(s.ClusterPolicies) == 0 {
		s.warn("the manifests do not have any policy")
	}
}

// warnOfIdlePolicies names the policies that do not select anything, and may be meant for an end.
func (s *scenario) warnOfIdlePolicies(e policy.Explanation) {
	c, namespaces := e.Connections[0], s.cluster().Namespaces
	for _, w := range s.Workloads {
		if !slices.ContainsFunc(namespaces, func(n policy.Namespace) bool { return n.Name == w.Namespace }) {
			namespaces = append(namespaces, bareNamespace(w.Namespace))
		}
	}
	for _, p := range s.Policies {
		switch {
		case !slices.ContainsFunc(namespaces, func(n policy.Namespace) bool { return n.Name == p.Namespace }):
			s.warn("NetworkPolicy %s/%s is in a namespace that the manifests do not have; correct it, or add the Namespace",
				p.Namespace, p.Name)
		case (p.Namespace == c.From.Namespace || p.Namespace == c.To.Namespace) && !s.hasPod(p.Namespace, p.Pods):
			s.warn("NetworkPolicy %s/%s does not select any pod of the manifests; correct its podSelector, or add the pod",
				p.Namespace, p.Name)
		}
	}
	for _, p := range s.ClusterPolicies {
		if len(p.Ingress)+len(p.Egress) > 0 && !slices.ContainsFunc(namespaces, func(n policy.Namespace) bool {
			return p.MaySelect(n) && (len(p.Pods) == 0 || s.hasPod(n.Name, p.Pods))
		}) {
			s.warn("ClusterNetworkPolicy %s does not select anything in the manifests; correct its subject, or add that", p.Name)
		}
	}
}

// hasPod reports whether a selector may match a pod or a workload of a namespace.
func (s *scenario) hasPod(namespace string, selector policy.Selector) bool {
	ofControllers := []string{podNameLabel, podIndexLabel, "job-name", "batch.kubernetes.io/job-name"}
	var l metav1.LabelSelector
	for _, r := range selector {
		if !slices.Contains(ofControllers, r.Key) { // a template lacks these
			l.MatchExpressions = append(l.MatchExpressions,
				metav1.LabelSelectorRequirement{Key: r.Key, Operator: metav1.LabelSelectorOperator(r.Operator), Values: r.Values})
		}
	}
	parsed, err := metav1.LabelSelectorAsSelector(&l)
	matches := func(n string, l labels.Set) bool { return n == namespace && (err != nil || parsed.Matches(l)) }
	return slices.ContainsFunc(s.Pods, func(p *corev1.Pod) bool { return matches(p.Namespace, p.Labels) }) ||
		slices.ContainsFunc(s.Workloads, func(w manifest.Workload) bool { return matches(w.Namespace, w.Template.Labels) })
}

// warnOfServices warns if the question seems to have the address or the port of a Service. to is nil for an address.
func (s *scenario) warnOfServices(e policy.Explanation, to *corev1.Pod) {
	c := e.Connections[0]
	if to == nil {
		if c.To.Name == "" && !c.To.HostNetwork && netip.MustParsePrefix(usualServiceCIDR).Contains(c.To.Address) {
			s.warn("%v is in the usual range of Services, whose addresses policies do not see", c.To.Address)
		}
		return
	}
	format := func(port any, protocol corev1.Protocol) string {
		return strings.ToLower(fmt.Sprint(port, "/", cmp.Or(protocol, corev1.ProtocolTCP)))
	}
	for _, container := range slices.Concat(to.Spec.InitContainers, to.Spec.Containers) {
		for _, p := range container.Ports {
			if format(p.ContainerPort, p.Protocol) == c.Port {
				return
			}
		}
	}
	for _, service := range s.Services {
		for _, p := range service.Spec.Ports {
			target := format(p.TargetPort.String(), p.Protocol)
			if serves(service, to.Namespace, to.Labels) && format(p.Port, p.Protocol) == c.Port &&
				target != c.Port && p.TargetPort.String() != "0" {
				s.warn("%s is a port of the Service %s/%s, and policies see its targetPort; ask for %s", c.Port,
					service.Namespace, service.Name, target)
			}
		}
	}
}
