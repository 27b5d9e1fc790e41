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
			!slices.ContainsFunc(s.Namespaces, func(n policy.Namespace) bool { return n.Name == end.Namespace }) {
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
func (s *scenario) warnOfIdlePolicies(e policy.Explanation, namespaces []policy.Namespace) {
	c, all := e.Connections[0], s.newCensus(namespaces)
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

// forTemplates returns a selector without the labels that controllers add, because a pod template lacks them.
func forTemplates(selector policy.Selector) policy.Selector {
	ofControllers := []string{podNameLabel, podIndexLabel, "job-name", "batch.kubernetes.io/job-name"}
	return slices.DeleteFunc(slices.Clone(selector), func(r policy.Requirement) bool {
		return slices.Contains(ofControllers, r.Key)
	})
}

// A census has the labels of all namespaces and pods. Each workload counts as a pod.
type census struct {
	byName           map[string]*population
	namespaces, pods labelIndex
}

// A population is a namespace with its pods.
type population struct {
	policy.Namespace
	pods labelIndex
}

// newCensus also adds the namespaces that only workloads are in.
func (s *scenario) newCensus(namespaces []policy.Namespace) *census {
	c := &census{byName: map[string]*population{}}
	addNamespace := func(n policy.Namespace) {
		c.byName[n.Name] = &population{Namespace: n}
		c.namespaces.all = append(c.namespaces.all, labeled{n.Labels, c.byName[n.Name]})
	}
	addPod := func(namespace string, labels map[string]string) {
		if c.byName[namespace] == nil {
			addNamespace(bareNamespace(namespace))
		}
		pod := labeled{policy.NewLabels(labels), c.byName[namespace]}
		c.pods.all, pod.in.pods.all = append(c.pods.all, pod), append(pod.in.pods.all, pod)
	}

	for _, n := range namespaces {
		addNamespace(n)
	}
	for _, p := range s.Pods {
		addPod(p.Namespace, p.Labels)
	}
	for _, w := range s.Workloads {
		addPod(w.Namespace, w.Template.Labels)
	}
	return c
}

func (n *population) hasPod(selector policy.Selector) bool {
	return slices.ContainsFunc(n.pods.candidates(selector), func(pod labeled) bool { return selector.Matches(pod.labels) })
}

// hasSubject reports whether a cluster policy may select a pod or, if it has no pod selector, a namespace.
func (c *census) hasSubject(p policy.ClusterPolicy) bool {
	selector := forTemplates(p.Pods)
	namespaces, pods := c.namespaces.candidates(p.Namespaces), c.pods.candidates(selector)
	if len(p.Pods) > 0 && len(pods) < len(namespaces) {
		return slices.ContainsFunc(pods, func(pod labeled) bool {
			return selector.Matches(pod.labels) && p.MaySelect(pod.in.Namespace)
		})
	}

	return slices.ContainsFunc(namespaces, func(n labeled) bool {
		return p.MaySelect(n.in.Namespace) && (len(p.Pods) == 0 || n.in.hasPod(selector))
	})
}

// A labelIndex finds objects by their labels, so that not every policy has to try every object.
type labelIndex struct {
	all     []labeled
	byLabel map[string]map[string][]labeled // by key and value; a key is added when a selector first uses it
}

// A labeled is a pod or a namespace.
type labeled struct {
	labels policy.Labels
	in     *population
}

// candidates returns objects among which are all that the selector matches.
func (x *labelIndex) candidates(selector policy.Selector) []labeled {
	fewest := x.all
	for _, r := range selector {
		if r.Operator != policy.In || len(r.Values) != 1 || len(fewest) <= 1 {
			continue
		}
		if found := x.withKey(r.Key)[r.Values[0]]; len(found) < len(fewest) {
			fewest = found
		}
	}
	return fewest
}

// withKey returns the objects that have a label, by its value.
func (x *labelIndex) withKey(key string) map[string][]labeled {
	if byValue, known := x.byLabel[key]; known {
		return byValue
	}

	byValue := map[string][]labeled{}
	for _, o := range x.all {
		if value, found := o.labels.Get(key); found {
			byValue[value] = append(byValue[value], o)
		}
	}

	if x.byLabel == nil {
		x.byLabel = map[string]map[string][]labeled{}
	}
	x.byLabel[key] = byValue
	return byValue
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
