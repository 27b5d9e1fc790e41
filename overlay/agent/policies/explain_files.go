package policies

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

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
	c := s.cluster()
	e, err := policy.Explain(c, q)
	if err != nil {
		return e, err
	}
	s.noteGaps(e)
	e.Notes = append(e.Notes, s.notes...)
	s.sites.annotate(&e)
	return e, nil
}

// refuseService returns an error for the address of a Service, with a pod behind it.
func (s *scenario) refuseService(to policy.End) error {
	for _, service := range s.Services {
		addresses := slices.Concat([]string{service.Spec.ClusterIP}, service.Spec.ClusterIPs, service.Spec.ExternalIPs)
		for _, ingress := range service.Status.LoadBalancer.Ingress {
			addresses = append(addresses, ingress.IP)
		}
		isIt := func(text string) bool {
			a, err := netip.ParseAddr(text)
			return err == nil && a == to.Address
		}
		// Some load balancers list the addresses of the nodes.
		if slices.ContainsFunc(addresses, isIt) && s.sites.find(func(n site) bool { return n.has(to.Address) }).name == "" {
			return fmt.Errorf("address %v: belongs to the Service %s/%s; %s", to.Address, service.Namespace, service.Name,
				s.behind(service))
		}
	}
	return nil
}

// behind returns the way out for a question about a Service.
func (s *scenario) behind(service *corev1.Service) string {
	hint := "policies see the pod behind it, so ask for that pod and its targetPort"
	selects := func(namespace string, l map[string]string) bool {
		return namespace == service.Namespace && len(service.Spec.Selector) > 0 &&
			labels.SelectorFromSet(service.Spec.Selector).Matches(labels.Set(l))
	}
	var names []string
	for _, p := range s.Pods {
		if selects(p.Namespace, p.Labels) && !hasFinished(p) {
			names = append(names, p.Name)
		}
	}
	for _, w := range s.Workloads {
		if selects(w.Namespace, w.Template.Labels) {
			names = append(names, w.Name)
		}
	}
	if len(names) == 0 || len(service.Spec.Ports) == 0 {
		return hint
	}
	port := service.Spec.Ports[0]
	target := port.TargetPort.String()
	if target == "0" {
		target = fmt.Sprint(port.Port)
	}
	return fmt.Sprintf("%s, such as %s/%s %s/%s", hint, service.Namespace, names[0], target,
		strings.ToLower(string(cmp.Or(port.Protocol, corev1.ProtocolTCP))))
}

// pod returns the pod that an end names, or nil for an address. It adds a pod for a workload, which differs from other.
func (s *scenario) pod(end policy.End, other *corev1.Pod) (*corev1.Pod, error) {
	if end.Name == "" {
		return nil, nil
	}
	kind, name, qualified := strings.Cut(end.Name, "/")
	if !qualified {
		kind, name = "", end.Name
	}
	is := func(k, namespace, n string) bool {
		return (kind == "" || strings.EqualFold(kind, k)) && namespace == end.Namespace && n == name
	}
	for _, p := range s.Pods {
		if is("Pod", p.Namespace, p.Name) && p.Kind != standIn {
			if hasFinished(p) {
				return nil, errFinished(p)
			}
			return p, nil
		}
	}
	var found []manifest.Workload
	for _, w := range s.Workloads {
		if _, replica := ordinal(w, name); is(w.Kind, w.Namespace, w.Name) || replica && is("Pod", w.Namespace, name) {
			found = append(found, w)
		}
	}
	switch len(found) {
	case 0:
		return nil, s.errMissing(end, name)
	case 1:
		return s.addPodOf(found[0], name, other), nil
	}
	return nil, fmt.Errorf("%s/%s: is a %s and a %s; write it like %[1]s/%[5]s/%[6]s", end.Namespace, name,
		found[0].Kind, found[1].Kind, strings.ToLower(found[0].Kind), found[0].Name)
}

func (s *scenario) errMissing(end policy.End, name string) error {
	var elsewhere, here []string
	note := func(namespace, n string) {
		if n == name {
			elsewhere = append(elsewhere, namespace+"/"+n)
		} else if namespace == end.Namespace {
			here = append(here, namespace+"/"+n)
		}
	}
	for _, w := range s.Workloads {
		note(w.Namespace, w.Name)
	}
	for _, p := range s.Pods {
		if p.Kind != standIn {
			note(p.Namespace, p.Name)
		}
	}
	hint := "add its manifest with -f, or give an address"
	if known := append(elsewhere, here...); len(known) > 0 {
		hint = "they have " + strings.Join(known[:min(len(known), 5)], ", ")
	}
	for _, service := range s.Services {
		if service.Namespace == end.Namespace && service.Name == name {
			hint = "it is a Service, and " + s.behind(service)
		}
	}
	return fmt.Errorf("%s/%s: is not a pod or a workload in the manifests; %s", end.Namespace, end.Name, hint)
}

// standIn is the kind of a pod that stands for the pods of a workload.
const standIn = "stand-in"

// ordinal returns the number of a StatefulSet's pod, and whether the name is the name of such a pod.
func ordinal(w manifest.Workload, pod string) (int, bool) {
	suffix, found := strings.CutPrefix(pod, w.Name+"-")
	n, err := strconv.Atoi(suffix)
	return n, w.Kind == "StatefulSet" && found && err == nil && n >= 0 && strconv.Itoa(n) == suffix
}

// addPodOf adds a pod with the labels that the controller of a workload sets, as far as they can be known.
func (s *scenario) addPodOf(w manifest.Workload, name string, other *corev1.Pod) *corev1.Pod {
	isOther := func(name string) bool { return other != nil && other.Namespace == w.Namespace && other.Name == name }
	index, named := ordinal(w, name)
	p := &corev1.Pod{
		TypeMeta: metav1.TypeMeta{Kind: standIn}, Spec: w.Template.Spec,
		ObjectMeta: metav1.ObjectMeta{Namespace: w.Namespace, Name: name, Labels: labels.Merge(nil, w.Template.Labels)},
	}
	switch {
	case named && isOther(name):
		return other
	case w.Kind == "StatefulSet":
		if !named {
			if index = 0; isOther(w.Name + "-0") {
				index = 1
			}
		}
		p.Name = fmt.Sprint(w.Name, "-", index)
		p.Labels["statefulset.kubernetes.io/pod-name"], p.Labels["apps.kubernetes.io/pod-index"] = p.Name, fmt.Sprint(index)
	case w.Kind == "Job":
		p.Labels["job-name"], p.Labels["batch.kubernetes.io/job-name"] = w.Name, w.Name
	}
	taken := func(o *corev1.Pod) bool { return o.Namespace == p.Namespace && o.Name == p.Name }
	if i := slices.IndexFunc(s.Pods, taken); i >= 0 && w.Kind == "StatefulSet" && !hasFinished(s.Pods[i]) {
		return s.Pods[i]
	}
	for n := 2; slices.ContainsFunc(s.Pods, taken); n++ {
		p.Name = fmt.Sprintf("%s#%d", name, n)
	}
	s.notes = append(s.notes, fmt.Sprintf("pod %s/%s stands for a pod of the %s %s", p.Namespace, p.Name, w.Kind, w.Name))
	s.Pods = append(s.Pods, p)
	return p
}

// end returns the end for a pod, or for the address that was asked.
func (s *scenario) end(asked policy.End, p *corev1.Pod, sends bool) policy.End {
	switch {
	case p == nil:
		s.sites.mark(&asked)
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
		note := "pods without an address are assumed to be in " + usual + "; give -pod-cidrs for another range"
		if s.hasBlocks() && !slices.Contains(s.notes, note) {
			s.notes = append(s.notes, note)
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
	for _, name := range slices.Compact([]string{c.From.Namespace, c.To.Namespace}) {
		if byLabels && name != "" &&
			!slices.ContainsFunc(s.Namespaces, func(n policy.Namespace) bool { return n.Name == name }) {
			s.notes = append(s.notes,
				fmt.Sprintf("the manifests lack the Namespace %s, so it has only the label %s", name, corev1.LabelMetadataName))
		}
	}
	if len(s.Nodes) == 0 && (c.To.Name == "" || c.To.HostNetwork) &&
		slices.ContainsFunc(peers, func(p policy.ClusterPeer) bool { return p.Nodes != nil }) {
		s.notes = append(s.notes, "the manifests lack Nodes, so peers with nodes do not match any address")
	}
	if len(s.Policies)+len(s.ClusterPolicies) == 0 {
		s.notes = append(s.notes, "the manifests do not have any policy")
	}
	if e.Verdict == policy.Unknown {
		s.notes = append(s.notes, "for a verdict, give narrower -pod-cidrs, or ask for an address")
	}
}
