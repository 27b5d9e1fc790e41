package policies

import (
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/overlay/policy"
)

// warnOfGaps names the objects that the manifests lack, if the policies may depend on them.
func (s *scenario) warnOfGaps(e policy.Explanation) {
	c := e.Connections[0]

	byLabels := slices.ContainsFunc(s.peers, func(p policy.ClusterPeer) bool {
		return p.Namespaces != nil &&
			slices.ContainsFunc(*p.Namespaces, func(r policy.Requirement) bool { return r.Key != corev1.LabelMetadataName })
	})
	for _, end := range []policy.End{c.From, c.To} {
		if byLabels && end.Name != "" && !end.HostNetwork &&
			!slices.ContainsFunc(s.Namespaces, func(n *corev1.Namespace) bool { return n.Name == end.Namespace }) {
			s.warn("the manifests lack the Namespace %s, so it is assumed to have only the label %s",
				end.Namespace, corev1.LabelMetadataName)
		}
	}

	mayBeNode := c.To.Name == "" || c.To.HostNetwork
	if len(s.Nodes) == 0 && mayBeNode &&
		slices.ContainsFunc(s.peers, func(p policy.ClusterPeer) bool { return p.Nodes != nil }) {
		s.warn("the manifests contain no Nodes, so peers that select nodes match no address")
	}

	if len(s.Policies)+len(s.ClusterPolicies) == 0 {
		s.warn("the manifests contain no policy")
	}
}

// warnOfIdlePolicies warns of policies that select nothing but may have been meant for the client or the server.
func (s *scenario) warnOfIdlePolicies(e policy.Explanation) {
	c, all := e.Connections[0], s.newCensus()
	for _, p := range s.Policies {
		concernsEnd := p.Namespace == c.From.Namespace || p.Namespace == c.To.Namespace
		switch n := all.byName[p.Namespace]; {
		case n == nil:
			s.warn("NetworkPolicy %s/%s is in a namespace that is not in the manifests; correct it, or add the Namespace",
				p.Namespace, p.Name)
		case concernsEnd && !n.hasPod(forTemplates(p.Pods)):
			s.warn("NetworkPolicy %s/%s does not select any pod of the manifests; correct its podSelector, or add the pod",
				p.Namespace, p.Name)
		}
	}

	for _, p := range s.ClusterPolicies {
		if len(p.Ingress)+len(p.Egress) > 0 && !all.hasSubject(p) {
			s.warn("ClusterNetworkPolicy %s does not select anything in the manifests; "+
				"correct its subject, or add the pods that it selects", p.Name)
		}
	}
}

// warnOfServices warns if the question seems to use a Service's port instead of its targetPort. asked is the port as
// the user has written it.
func (s *scenario) warnOfServices(e policy.Explanation, asked string, servers []party) {
	port := e.Connections[0].Port
	name, _, _ := strings.Cut(asked, "/")
	isAsked := func(p corev1.ContainerPort) bool {
		return formatPort(p.ContainerPort, p.Protocol) == port || strings.EqualFold(p.Name, name)
	}
	lacking := slices.DeleteFunc(slices.Clone(servers), func(to party) bool {
		return to.pod == nil || slices.ContainsFunc(portsOf(to.pod), isAsked)
	})

	for _, service := range s.Services {
		if !slices.ContainsFunc(lacking, func(to party) bool { return serves(service, to.pod.Namespace, to.pod.Labels) }) {
			continue
		}

		for _, p := range service.Spec.Ports {
			target := formatPort(p.TargetPort.String(), p.Protocol)
			if formatPort(p.Port, p.Protocol) == port && target != port && p.TargetPort.String() != "0" {
				s.warn("%s is a port of the Service %s/%s, but policies see its targetPort; ask about %s", port,
					service.Namespace, service.Name, target)
			}
		}
	}
}
