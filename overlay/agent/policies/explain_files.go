package policies

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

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

// A scenario is the cluster that manifests describe. It answers one question.
type scenario struct {
	*manifest.Objects
	nodes    nodeList
	podCIDRs []netip.Prefix // -pod-cidrs
	warnings []string       // may have repetitions

	podsByName      map[objectName]*corev1.Pod // with the stand-ins
	workloadsByName map[objectName][]manifest.Workload
	peers           []policy.ClusterPeer // see peersOf
}

type objectName struct{ namespace, name string }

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

	s := &scenario{
		Objects: o, podCIDRs: podCIDRs, peers: peersOf(o),
		podsByName: map[objectName]*corev1.Pod{}, workloadsByName: map[objectName][]manifest.Workload{},
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		s.nodes = append(s.nodes, byName[name])
	}
	for _, p := range o.Pods {
		s.podsByName[objectName{p.Namespace, p.Name}] = p
	}
	for _, w := range o.Workloads {
		name := objectName{w.Namespace, w.Name}
		s.workloadsByName[name] = append(s.workloadsByName[name], w)
	}
	return s
}

func (s *scenario) warn(format string, args ...any) {
	s.warnings = append(s.warnings, fmt.Sprintf(format, args...))
}

// distinct returns the texts without repetitions, in their order.
func distinct(texts []string) []string {
	seen := map[string]bool{}
	return slices.DeleteFunc(texts, func(text string) bool {
		repeated := seen[text]
		seen[text] = true
		return repeated
	})
}

// explain answers a question from the manifests alone, and warns where they may be incomplete. It checks each
// StatefulSet pod that may have a verdict of its own. If the verdicts differ, the result is unknown.
func (s *scenario) explain(q policy.Question) (policy.Explanation, error) {
	if err := s.refuseService(q.To); err != nil {
		return policy.Explanation{}, err
	}
	in, err := s.newInquiry(q)
	if err != nil {
		return policy.Explanation{}, err
	}

	e, err := in.answer()
	if err != nil {
		return e, err
	}

	s.warnOfGaps(e)
	s.warnOfIdlePolicies(e)
	s.warnOfServices(e, q.Port, in.servers)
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
func (s *scenario) nodeCIDRs(taken map[netip.Addr]bool) (all []policy.PodCIDR) {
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

// peersOf returns the peers of all rules, and the subjects of all policies, in one form.
func peersOf(o *manifest.Objects) (all []policy.ClusterPeer) {
	for _, p := range o.Policies {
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

	for _, p := range o.ClusterPolicies {
		all = append(all, policy.ClusterPeer{Namespaces: &p.Namespaces, Pods: p.Pods})
		for _, r := range slices.Concat(p.Ingress, p.Egress) {
			all = append(all, r.Peers...)
		}
	}
	return all
}

// hasBlocks reports whether any rule has an ipBlock or a networks peer in the given IP family.
func (s *scenario) hasBlocks(ofFamily func(netip.Addr) bool) bool {
	return slices.ContainsFunc(s.peers, func(p policy.ClusterPeer) bool {
		return slices.ContainsFunc(p.Networks, func(n netip.Prefix) bool { return ofFamily(n.Addr()) })
	})
}

// bareNamespace returns a Namespace with only the name label that the API server always sets.
func bareNamespace(name string) policy.Namespace {
	return policykube.ConvertNamespace(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}})
}

// cluster converts the manifests, and adds the pods' Namespaces where they are missing.
func (s *scenario) cluster() policy.Cluster {
	c := policy.Cluster{Policies: s.Policies, ClusterPolicies: s.ClusterPolicies}

	known := map[string]bool{}
	for _, n := range s.Namespaces {
		known[n.Name] = true
		c.Namespaces = append(c.Namespaces, policykube.ConvertNamespace(n))
	}

	taken := map[netip.Addr]bool{}
	for _, p := range s.Pods {
		pod, _ := policykube.ConvertPod(p)
		for _, a := range pod.Addresses {
			taken[a] = true
		}
		if !p.Spec.HostNetwork && !hasFinished(p) { // even if unscheduled
			c.Pods = append(c.Pods, pod)
		}
		if !known[p.Namespace] {
			known[p.Namespace] = true
			c.Namespaces = append(c.Namespaces, bareNamespace(p.Namespace))
		}
	}

	c.PodCIDRs = s.nodeCIDRs(taken)
	for _, n := range s.Nodes {
		c.Nodes = append(c.Nodes, policykube.ConvertNode(n))
	}
	return c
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
