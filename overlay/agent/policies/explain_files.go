package policies

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/overlay/agent/internal/manifest"
	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// These are the Pod CIDRs of kind, and of most kubeadm clusters with an overlay network.
const (
	usualPodCIDR4 = "10.244.0.0/16"
	usualPodCIDR6 = "fd00:10:244::/56"
)

// A scenario is the cluster that manifests describe. It answers one question, and adds to the Warnings.
type scenario struct {
	*manifest.Objects
	nodes    nodeList
	podCIDRs []netip.Prefix // -pod-cidrs
	notes    []string
}

func newScenario(o *manifest.Objects, podCIDRs []netip.Prefix) *scenario {
	byName := map[string]nodeInfo{}
	for _, n := range o.Nodes {
		s := nodeInfo{name: n.Name, addresses: policykube.ConvertNode(n).Addresses}
		for _, text := range append([]string{n.Spec.PodCIDR}, n.Spec.PodCIDRs...) {
			if cidr, err := netip.ParsePrefix(text); err == nil && !slices.Contains(s.podCIDRs, cidr) {
				s.podCIDRs = append(s.podCIDRs, cidr)
			}
		}
		byName[n.Name] = s
	}

	// A Pod's status supplies its node's addresses if no Node manifest does.
	for _, p := range o.Pods {
		if s := byName[p.Spec.NodeName]; len(s.addresses) == 0 && p.Spec.NodeName != "" {
			byName[p.Spec.NodeName] = nodeInfo{name: p.Spec.NodeName, addresses: hostAddresses(p), podCIDRs: s.podCIDRs}
		}
	}

	s := &scenario{Objects: o, podCIDRs: podCIDRs}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		s.nodes = append(s.nodes, byName[name])
	}
	return s
}

func (s *scenario) note(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(s.notes, text) {
		s.notes = append(s.notes, text)
	}
}

func (s *scenario) warn(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(s.Warnings, text) {
		s.Warnings = append(s.Warnings, text)
	}
}

// explainAll answers the question once for each StatefulSet pod that may have a verdict of its own. If the verdicts
// differ, the result is unknown.
func (s *scenario) explainAll(q policy.Question) (policy.Explanation, error) {
	var answers []policy.Explanation
	for _, pair := range s.pairs(q.From, q.To) {
		pods := slices.Clone(s.Pods)
		q.From, q.To = pair[0], pair[1]
		s.notes = nil
		e, err := s.explain(q)
		if err != nil {
			return e, err
		}
		s.Pods = pods // drop the stand-ins that explain added
		answers = append(answers, e)
	}

	e := answers[0]
	for _, other := range answers[1:] {
		if c, found := findDifference(e, other); found {
			e.Notes = append(e.Notes, fmt.Sprintf(
				"the verdict differs between the pods of a StatefulSet: from %s to %s it is %s; name one pod",
				cmp.Or(c.From.Name, c.From.Address.String()), cmp.Or(c.To.Name, c.To.Address.String()), c.Verdict))
			e.Verdict = policy.Unknown
			for i := range e.Connections {
				e.Connections[i].Verdict = policy.Unknown
			}
			break
		}
	}
	return e, nil
}

// findDifference returns a connection of other whose verdict differs from e's, if there is one. If e has only one IP
// family, that verdict counts for both.
func findDifference(e, other policy.Explanation) (policy.Connection, bool) {
	for i, c := range other.Connections {
		if c.Verdict != e.Connections[min(i, len(e.Connections)-1)].Verdict {
			return c, true
		}
	}
	return policy.Connection{}, false
}

// explain answers a question from the manifests alone, and warns where they may be incomplete.
func (s *scenario) explain(q policy.Question) (policy.Explanation, error) {
	if err := s.refuseService(q.To); err != nil {
		return policy.Explanation{}, err
	}
	from, err := s.resolvePod(q.From, nil)
	if err != nil {
		return policy.Explanation{}, err
	}
	to, err := s.resolvePod(q.To, from)
	if err != nil {
		return policy.Explanation{}, err
	}

	if to != nil && to.Spec.HostNetwork {
		q.Port = portOn(to, q.Port)
	}
	const client, server = true, false
	q.From, q.To = s.endFor(q.From, from, client), s.endFor(q.To, to, server)
	anywhere := s.assumePodCIDRs(&q, from, to)

	e, err := policy.Explain(s.cluster(), q)
	if err != nil {
		return e, err
	}

	s.warnOfAddresses(e, anywhere)
	s.warnOfGaps(e)
	s.warnOfIdlePolicies(e)
	s.warnOfServices(e, to)
	if e.Verdict == policy.Unknown {
		s.note("to get a verdict, name specific pods, add manifests with their IPs, or set narrower -pod-cidrs")
	}

	e.Notes = append(e.Notes, s.notes...)
	s.nodes.noteTunnelSource(&e)
	s.dnatHints().qualifyVerdict(&e)
	return e, nil
}

// endFor returns the connection's end for p, or for the requested IP if p is nil. sends is true for the client.
func (s *scenario) endFor(asked policy.End, p *corev1.Pod, sends bool) policy.End {
	switch {
	case p == nil:
		s.nodes.markNodeIP(&asked)
		if !asked.HostNetwork {
			asked.Within = s.knownPodCIDRs("")
			if len(asked.Within) == 0 {
				asked.Within = prefixes(usualPodCIDR4, usualPodCIDR6)
			}
		}
		return asked
	case !p.Spec.HostNetwork:
		return policy.End{Namespace: p.Namespace, Name: p.Name}
	}

	// A hostNetwork pod has its node's addresses, or those of any node while it is unscheduled.
	addresses := hostAddresses(p)
	unlisted := len(hostAddresses(p)) == 0
	for _, n := range s.nodes {
		if p.Spec.NodeName != "" && p.Spec.NodeName != n.name {
			continue
		}
		if unlisted {
			addresses = append(addresses, n.addresses...)
		}
		if sends && len(addresses) > 0 {
			addresses = append(addresses, n.tunnelAddresses()...)
		}
	}
	return hostEnd(p, addresses)
}

// nodeCIDRs returns the Nodes' Pod CIDRs. It reserves no address that a pod has, as one may in a dump from a cluster
// with another network plugin.
func (s *scenario) nodeCIDRs() (all []policy.PodCIDR) {
	taken := map[netip.Addr]bool{}
	for _, p := range s.Pods {
		pod, _ := policykube.ConvertPod(p)
		for _, a := range pod.Addresses {
			taken[a] = true
		}
	}

	for _, n := range s.nodes {
		for _, cidr := range n.podCIDRs {
			c := podCIDROf(n.name, cidr, n.addresses...)
			c.Reserved = slices.DeleteFunc(c.Reserved, func(a netip.Addr) bool { return taken[a] })
			all = append(all, c)
		}
	}
	return all
}

func prefixes(texts ...string) (all []netip.Prefix) {
	for _, text := range texts {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

// knownPodCIDRs returns -pod-cidrs if set, or else the node's Pod CIDRs. The empty name means all nodes.
func (s *scenario) knownPodCIDRs(node string) (all []netip.Prefix) {
	if len(s.podCIDRs) > 0 {
		return s.podCIDRs
	}
	for _, n := range s.nodes {
		if node == "" || node == n.name {
			all = append(all, n.podCIDRs...)
		}
	}
	return all
}

// assumePodCIDRs fills in the possible ranges for pods that have no IP yet. It returns a copy of the question in which
// every range that it had to guess is widened to all addresses.
func (s *scenario) assumePodCIDRs(q *policy.Question, from, to *corev1.Pod) (anywhere policy.Question) {
	addressesOf := func(end policy.End, p *corev1.Pod) []netip.Addr {
		if p == nil {
			return []netip.Addr{end.Address}
		}
		converted, _ := policykube.ConvertPod(p)
		return converted.Addresses
	}

	assume := func(end *policy.End, p *corev1.Pod, other []netip.Addr) policy.End {
		if p == nil || p.Spec.HostNetwork || len(addressesOf(*end, p)) > 0 {
			return *end
		}
		end.Within = s.knownPodCIDRs(p.Spec.NodeName)
		if len(end.Within) > 0 {
			return *end
		}

		usual := []string{usualPodCIDR4}
		if q.Family == 6 || slices.ContainsFunc(other, netip.Addr.Is6) || s.hasBlocks(netip.Addr.Is6) {
			usual = append(usual, usualPodCIDR6)
		}
		end.Within = prefixes(usual...)
		if s.hasBlocks(netip.Addr.IsValid) {
			s.note("pods without an address are assumed to be in %s; set -pod-cidrs for another range",
				strings.Join(usual, " and "))
		}
		return policy.End{Namespace: end.Namespace, Name: end.Name, Within: prefixes("0.0.0.0/0", "::/0")}
	}

	anywhere = *q
	anywhere.From = assume(&q.From, from, addressesOf(q.To, to))
	anywhere.To = assume(&q.To, to, addressesOf(q.From, from))
	return anywhere
}

// peers returns the peers of all rules, and the subjects of all policies, in one form.
func (s *scenario) peers() (all []policy.ClusterPeer) {
	for _, p := range s.Policies {
		all = append(all, policy.ClusterPeer{Pods: p.Pods})
		ingress := cmp.Or(p.Ingress, &policy.Isolation{})
		egress := cmp.Or(p.Egress, &policy.Isolation{})
		for _, r := range slices.Concat(ingress.Allow, egress.Allow) {
			for _, peer := range r.Peers {
				all = append(all, policy.ClusterPeer{Namespaces: peer.Namespaces, Pods: peer.Pods})
				if peer.Block != nil {
					all[len(all)-1].Networks = []netip.Prefix{peer.Block.Prefix}
				}
			}
		}
	}

	for _, p := range s.ClusterPolicies {
		all = append(all, policy.ClusterPeer{Namespaces: &p.Namespaces, Pods: p.Pods})
		for _, r := range slices.Concat(p.Ingress, p.Egress) {
			all = append(all, r.Peers...)
		}
	}
	return all
}

// hasBlocks reports whether any rule has an ipBlock or a networks peer in the given IP family.
func (s *scenario) hasBlocks(ofFamily func(netip.Addr) bool) bool {
	return slices.ContainsFunc(s.peers(), func(p policy.ClusterPeer) bool {
		return slices.ContainsFunc(p.Networks, func(n netip.Prefix) bool { return ofFamily(n.Addr()) })
	})
}

// bareNamespace returns a Namespace with only the name label that the API server always sets.
func bareNamespace(name string) policy.Namespace {
	return policykube.ConvertNamespace(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}})
}

// cluster converts the manifests, and adds the pods' Namespaces where they are missing.
func (s *scenario) cluster() policy.Cluster {
	c := policy.Cluster{Policies: s.Policies, ClusterPolicies: s.ClusterPolicies, Namespaces: slices.Clone(s.Namespaces)}
	c.PodCIDRs = s.nodeCIDRs()

	known := map[string]bool{}
	for _, n := range c.Namespaces {
		known[n.Name] = true
	}
	for _, p := range s.Pods {
		if pod, _ := policykube.ConvertPod(p); !p.Spec.HostNetwork && !hasFinished(p) { // even if unscheduled
			c.Pods = append(c.Pods, pod)
		}
		if !known[p.Namespace] {
			known[p.Namespace] = true
			c.Namespaces = append(c.Namespaces, bareNamespace(p.Namespace))
		}
	}

	for _, n := range s.Nodes {
		c.Nodes = append(c.Nodes, policykube.ConvertNode(n))
	}
	return c
}

// warnOfAddresses warns if the verdict depends on the guessed Pod CIDRs.
func (s *scenario) warnOfAddresses(e policy.Explanation, anywhere policy.Question) {
	if other, err := policy.Explain(s.cluster(), anywhere); err == nil {
		if _, found := findDifference(e, other); found {
			s.warn("the verdict depends on pod IPs that are not in the manifests; set -pod-cidrs")
		}
	}
}

// warnOfGaps names the objects that the manifests lack, if the policies may depend on them.
func (s *scenario) warnOfGaps(e policy.Explanation) {
	peers := s.peers()
	c := e.Connections[0]

	byLabels := slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool {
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
		slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool { return p.Nodes != nil }) {
		s.warn("the manifests contain no Nodes, so peers that select nodes match no address")
	}

	if len(s.Policies)+len(s.ClusterPolicies) == 0 {
		s.warn("the manifests contain no policy")
	}
}

// warnOfIdlePolicies warns of policies that select nothing but may have been meant for the client or the server.
func (s *scenario) warnOfIdlePolicies(e policy.Explanation) {
	c := e.Connections[0]
	namespaces := s.cluster().Namespaces
	for _, w := range s.Workloads {
		if !slices.ContainsFunc(namespaces, func(n policy.Namespace) bool { return n.Name == w.Namespace }) {
			namespaces = append(namespaces, bareNamespace(w.Namespace))
		}
	}

	for _, p := range s.Policies {
		switch {
		case !slices.ContainsFunc(namespaces, func(n policy.Namespace) bool { return n.Name == p.Namespace }):
			s.warn("NetworkPolicy %s/%s is in a namespace that is not in the manifests; correct it, or add the Namespace",
				p.Namespace, p.Name)
		case (p.Namespace == c.From.Namespace || p.Namespace == c.To.Namespace) && !s.hasPod(p.Namespace, p.Pods):
			s.warn("NetworkPolicy %s/%s does not select any pod of the manifests; correct its podSelector, or add the pod",
				p.Namespace, p.Name)
		}
	}

	for _, p := range s.ClusterPolicies {
		selects := func(n policy.Namespace) bool {
			return p.MaySelect(n) && (len(p.Pods) == 0 || s.hasPod(n.Name, p.Pods))
		}
		if len(p.Ingress)+len(p.Egress) > 0 && !slices.ContainsFunc(namespaces, selects) {
			s.warn("ClusterNetworkPolicy %s does not select anything in the manifests; "+
				"correct its subject, or add the pods that it selects", p.Name)
		}
	}
}

// hasPod reports whether a selector may match a pod or a workload of a namespace.
func (s *scenario) hasPod(namespace string, selector policy.Selector) bool {
	ofControllers := []string{podNameLabel, podIndexLabel, "job-name", "batch.kubernetes.io/job-name"}
	selector = slices.DeleteFunc(slices.Clone(selector), func(r policy.Requirement) bool {
		return slices.Contains(ofControllers, r.Key) // controllers add these labels, so a pod template lacks them
	})

	matches := func(n string, l map[string]string) bool {
		return n == namespace && selector.Matches(policy.NewLabels(l))
	}
	return slices.ContainsFunc(s.Pods, func(p *corev1.Pod) bool { return matches(p.Namespace, p.Labels) }) ||
		slices.ContainsFunc(s.Workloads, func(w manifest.Workload) bool { return matches(w.Namespace, w.Template.Labels) })
}

// dnatHints collects the manifests' Services and pods. Each workload counts as a pod that may run on any node.
func (s *scenario) dnatHints() dnatHints {
	f := dnatHints{nodes: s.nodes, services: s.Services, pods: slices.Clone(s.Pods)}
	for _, w := range s.Workloads {
		name := metav1.ObjectMeta{Namespace: w.Namespace, Name: w.Name}
		f.pods = append(f.pods, &corev1.Pod{ObjectMeta: name, Spec: w.Template.Spec})
	}

	for _, service := range s.Services {
		if service.Namespace == metav1.NamespaceDefault && service.Name == "kubernetes" {
			f.apiIPs = append([]string{service.Spec.ClusterIP}, service.Spec.ClusterIPs...)
		}
	}
	return f
}

// warnOfServices warns if the question seems to use a Service's port instead of its targetPort. to is nil for an IP.
func (s *scenario) warnOfServices(e policy.Explanation, to *corev1.Pod) {
	c := e.Connections[0]
	isAsked := func(p corev1.ContainerPort) bool { return formatPort(p.ContainerPort, p.Protocol) == c.Port }
	if to == nil || slices.ContainsFunc(portsOf(to), isAsked) {
		return
	}

	for _, service := range s.Services {
		for _, p := range service.Spec.Ports {
			target := formatPort(p.TargetPort.String(), p.Protocol)
			if serves(service, to.Namespace, to.Labels) && formatPort(p.Port, p.Protocol) == c.Port &&
				target != c.Port && p.TargetPort.String() != "0" {
				s.warn("%s is a port of the Service %s/%s, but policies see its targetPort; ask about %s", c.Port,
					service.Namespace, service.Name, target)
			}
		}
	}
}
