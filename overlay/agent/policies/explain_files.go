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

// These are the Pod CIDRs of kind, and of most clusters that kubeadm has made for an overlay.
const (
	usualPodCIDR4 = "10.244.0.0/16"
	usualPodCIDR6 = "fd00:10:244::/56"
)

// A scenario is the cluster that manifests describe. It answers one question.
type scenario struct {
	*manifest.Objects
	sites    sites
	podCIDRs []netip.Prefix // of the flag
	notes    []string
}

func newScenario(o *manifest.Objects, podCIDRs []netip.Prefix) *scenario {
	byName := map[string]site{}
	for _, n := range o.Nodes {
		s := site{name: n.Name, addresses: policykube.ConvertNode(n).Addresses}
		for _, text := range append([]string{n.Spec.PodCIDR}, n.Spec.PodCIDRs...) {
			if cidr, err := netip.ParsePrefix(text); err == nil && !slices.Contains(s.podCIDRs, cidr) {
				s.podCIDRs = append(s.podCIDRs, cidr)
			}
		}
		byName[n.Name] = s
	}
	for _, p := range o.Pods {
		if s := byName[p.Spec.NodeName]; len(s.addresses) == 0 && p.Spec.NodeName != "" {
			byName[p.Spec.NodeName] = site{p.Spec.NodeName, hostAddresses(p), s.podCIDRs}
		}
	}
	s := &scenario{Objects: o, podCIDRs: podCIDRs}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		s.sites = append(s.sites, byName[name])
	}
	return s
}

func (s *scenario) note(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(s.notes, text) {
		s.notes = append(s.notes, text)
	}
}

func (s *scenario) explain(q policy.Question) (policy.Explanation, error) {
	if err := s.refuseService(q.To); err != nil {
		return policy.Explanation{}, err
	}
	from, err := s.pod(q.From, nil)
	if err != nil {
		return policy.Explanation{}, err
	}
	to, err := s.pod(q.To, from)
	if err != nil {
		return policy.Explanation{}, err
	}
	if to != nil && to.Spec.HostNetwork {
		q.Port = portOn(to, q.Port)
	}
	q.From, q.To = s.end(q.From, from, true), s.end(q.To, to, false)
	s.assumePodCIDRs(&q, from, to)
	e, err := policy.Explain(s.cluster(), q)
	if err != nil {
		return e, err
	}
	s.noteGaps(e)
	e.Notes = append(e.Notes, s.notes...)
	s.sites.annotate(&e)
	return e, nil
}

// end returns the end for a pod, or for the address that was asked.
func (s *scenario) end(asked policy.End, p *corev1.Pod, sends bool) policy.End {
	switch {
	case p == nil:
		s.sites.mark(&asked)
		s.markGateway(&asked)
		return asked
	case !p.Spec.HostNetwork:
		return policy.End{Namespace: p.Namespace, Name: p.Name}
	}
	addresses, unlisted := hostAddresses(p), len(hostAddresses(p)) == 0
	for _, n := range s.sites {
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

// markGateway adds the node to an end with the address of its gateway, which follows the first one of a Pod CIDR.
func (s *scenario) markGateway(end *policy.End) {
	n := s.sites.find(func(n site) bool { return slices.Contains(n.tunnelAddresses(), end.Address.Prev()) })
	if n.name != "" && !slices.ContainsFunc(s.Pods, func(p *corev1.Pod) bool {
		pod, _ := policykube.ConvertPod(p)
		return slices.Contains(pod.Addresses, end.Address)
	}) {
		end.Node, end.HostNetwork = n.name, true
	}
}

// assumePodCIDRs gives the pods without addresses their possible ones.
func (s *scenario) assumePodCIDRs(q *policy.Question, from, to *corev1.Pod) {
	addressesOf := func(end policy.End, p *corev1.Pod) []netip.Addr {
		if p == nil {
			return []netip.Addr{end.Address}
		}
		converted, _ := policykube.ConvertPod(p)
		return converted.Addresses
	}
	assume := func(end *policy.End, p *corev1.Pod, other []netip.Addr) {
		if p == nil || p.Spec.HostNetwork || len(addressesOf(*end, p)) > 0 {
			return
		}
		if end.Within = s.podCIDRs; len(end.Within) > 0 {
			return
		}
		for _, n := range s.sites {
			if p.Spec.NodeName == "" || p.Spec.NodeName == n.name {
				end.Within = append(end.Within, n.podCIDRs...)
			}
		}
		if len(end.Within) > 0 {
			return
		}
		usual := usualPodCIDR4
		if q.Family == 6 || len(other) > 0 && !slices.ContainsFunc(other, netip.Addr.Is4) {
			usual = usualPodCIDR6
		}
		end.Within = []netip.Prefix{netip.MustParsePrefix(usual)}
		if s.hasBlocks() {
			s.note("pods without an address are assumed to be in %s; give -pod-cidrs for another range", usual)
		}
	}
	assume(&q.From, from, addressesOf(q.To, to))
	assume(&q.To, to, addressesOf(q.From, from))
}

// peers returns the peers of all rules, and the subjects of cluster policies, in one form.
func (s *scenario) peers() (all []policy.ClusterPeer) {
	for _, p := range s.Policies {
		for _, r := range slices.Concat(cmp.Or(p.Ingress, &policy.Isolation{}).Allow,
			cmp.Or(p.Egress, &policy.Isolation{}).Allow) {
			for _, peer := range r.Peers {
				if all = append(all, policy.ClusterPeer{Namespaces: peer.Namespaces}); peer.Block != nil {
					all[len(all)-1].Networks = []netip.Prefix{peer.Block.Prefix}
				}
			}
		}
	}
	for _, p := range s.ClusterPolicies {
		all = append(all, policy.ClusterPeer{Namespaces: &p.Namespaces})
		for _, r := range slices.Concat(p.Ingress, p.Egress) {
			all = append(all, r.Peers...)
		}
	}
	return all
}

func (s *scenario) hasBlocks() bool {
	return slices.ContainsFunc(s.peers(), func(p policy.ClusterPeer) bool { return len(p.Networks) > 0 })
}

// cluster adds the missing Namespaces, with the label that the API server gives each.
func (s *scenario) cluster() policy.Cluster {
	c := policy.Cluster{Policies: s.Policies, ClusterPolicies: s.ClusterPolicies, Namespaces: slices.Clone(s.Namespaces)}
	known := map[string]bool{}
	for _, n := range c.Namespaces {
		known[n.Name] = true
	}
	for _, p := range s.Pods {
		if pod, _ := policykube.ConvertPod(p); !p.Spec.HostNetwork && !hasFinished(p) { // also without a node
			c.Pods = append(c.Pods, pod)
		}
		if !known[p.Namespace] {
			known[p.Namespace] = true
			c.Namespaces = append(c.Namespaces,
				policykube.ConvertNamespace(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: p.Namespace}}))
		}
	}
	for _, n := range s.Nodes {
		c.Nodes = append(c.Nodes, policykube.ConvertNode(n))
	}
	return c
}

// noteGaps names the objects that the manifests lack, if the policies may depend on them.
func (s *scenario) noteGaps(e policy.Explanation) {
	peers, c := s.peers(), e.Connections[0]
	byLabels := slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool {
		return p.Namespaces != nil &&
			slices.ContainsFunc(*p.Namespaces, func(r policy.Requirement) bool { return r.Key != corev1.LabelMetadataName })
	})
	for _, end := range []policy.End{c.From, c.To} {
		if byLabels && end.Name != "" && !end.HostNetwork &&
			!slices.ContainsFunc(s.Namespaces, func(n policy.Namespace) bool { return n.Name == end.Namespace }) {
			s.note("the manifests lack the Namespace %s, so it has only the label %s", end.Namespace, corev1.LabelMetadataName)
		}
	}
	if len(s.Nodes) == 0 && (c.To.Name == "" || c.To.HostNetwork) &&
		slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool { return p.Nodes != nil }) {
		s.note("the manifests lack Nodes, so peers with nodes do not match any address")
	}
	if len(s.Policies)+len(s.ClusterPolicies) == 0 {
		s.note("the manifests do not have any policy")
	}
	if e.Verdict == policy.Unknown {
		s.note("for a verdict, give narrower -pod-cidrs, or ask for an address")
	}
}
