package policies

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

	"github.com/cnikit/cnikit/overlay/agent/internal/manifest"
	"github.com/cnikit/cnikit/overlay/policy"
)

// refuseService returns an error if the destination is a Service IP. The error suggests a backend pod instead.
func (s *scenario) refuseService(to policy.End) error {
	if slices.ContainsFunc(s.nodes, func(n nodeInfo) bool { return n.has(to.Address) }) {
		return nil // some load balancers list the addresses of the nodes
	}

	for _, service := range s.Services {
		if listens(service, to.Address) {
			return fmt.Errorf("address %v: belongs to the Service %s/%s; %s", to.Address, service.Namespace, service.Name,
				s.hintFor(service))
		}
	}
	return nil
}

// serves reports whether a Service selects a pod.
func serves(service *corev1.Service, namespace string, l labels.Set) bool {
	return namespace == service.Namespace && len(service.Spec.Selector) > 0 &&
		labels.ValidatedSetSelector(service.Spec.Selector).Matches(l)
}

// hintFor suggests a backend pod and port to ask about instead of the Service.
func (s *scenario) hintFor(service *corev1.Service) string {
	hint := "policies see the pod behind it, so ask about that pod and its targetPort"
	var names []string
	for _, p := range s.Pods {
		if serves(service, p.Namespace, p.Labels) && !hasFinished(p) {
			names = append(names, p.Name)
		}
	}
	for _, w := range s.Workloads {
		if serves(service, w.Namespace, w.Template.Labels) {
			names = append(names, w.Name)
		}
	}
	if len(names) == 0 || len(service.Spec.Ports) == 0 {
		return hint
	}

	port := service.Spec.Ports[0]
	target := port.TargetPort.String()
	if target == "0" { // targetPort is unset
		target = fmt.Sprint(port.Port)
	}
	return fmt.Sprintf("%s, such as %s/%s %s", hint, service.Namespace, names[0], formatPort(target, port.Protocol))
}

// kindOf returns the kind for one of kubectl's spellings, such as deploy or deployments.apps, or "".
func kindOf(word string) string {
	word = strings.TrimSuffix(strings.TrimSuffix(strings.ToLower(word), ".apps"), ".batch")
	for kind, short := range map[string]string{
		"Pod": "po", "Deployment": "deploy", "StatefulSet": "sts", "DaemonSet": "ds", "ReplicaSet": "rs",
		"ReplicationController": "rc", "Job": "job", "CronJob": "cj", "Service": "svc",
	} {
		if word == short || strings.EqualFold(strings.TrimSuffix(word, "s"), kind) {
			return kind
		}
	}
	return ""
}

// asKind reads an end such as deploy/web as kubectl does, and reports whether that is possible.
func asKind(end policy.End, namespace string) (policy.End, bool) {
	possible := kindOf(end.Namespace) != "" && end.Namespace != namespace && !strings.Contains(end.Name, "/")
	return policy.End{Namespace: namespace, Name: end.Namespace + "/" + end.Name}, possible
}

// resolveKind reads an end as kind/name if it can, unless it matches a pod or workload as namespace/name.
func (s *scenario) resolveKind(end policy.End, namespace string) policy.End {
	other, possible := asKind(end, namespace)
	if pod, workloads := s.find(end); possible && pod == nil && workloads == nil {
		return other
	}
	return end
}

// find returns the pod that an end names, or else the workloads.
func (s *scenario) find(end policy.End) (_ *corev1.Pod, found []manifest.Workload) {
	kind, name, qualified := strings.Cut(end.Name, "/")
	if !qualified {
		kind, name = "", end.Name
	}
	mayBe := func(k string) bool { return kind == "" || kindOf(kind) == k }

	if p := s.podsByName[objectName{end.Namespace, name}]; p != nil && p.Kind != standIn && mayBe("Pod") {
		return p, nil
	}

	set := name[:max(0, strings.LastIndex(name, "-"))]
	for _, w := range s.workloadsByName[objectName{end.Namespace, set}] {
		if _, replica := ordinal(w, name); replica && mayBe("Pod") {
			found = append(found, w)
		}
	}
	for _, w := range s.workloadsByName[objectName{end.Namespace, name}] {
		if mayBe(w.Kind) {
			found = append(found, w)
		}
	}
	return nil, found
}

// resolvePod returns the pod that an end names, or nil for an IP. For a workload it adds a stand-in pod that differs
// from other, the pod at the opposite end.
func (s *scenario) resolvePod(end policy.End, other *corev1.Pod) (*corev1.Pod, error) {
	if end.Name == "" {
		return nil, nil
	}

	name := path.Base(end.Name)
	p, found := s.find(end)
	switch {
	case p != nil && hasFinished(p):
		return nil, errFinished(p)
	case p != nil:
		return p, nil
	case len(found) == 0:
		return nil, s.errMissing(end, name)
	case len(found) == 1:
		return s.addPodOf(found[0], name, other), nil
	}
	return nil, fmt.Errorf("%s/%s: is a %s and a %s; write it like %[1]s/%[5]s/%[6]s", end.Namespace, name,
		found[0].Kind, found[1].Kind, strings.ToLower(found[0].Kind), found[0].Name)
}

// errMissing returns the error for an end that the manifests lack, with a hint at what the user may have meant.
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

	hint := "add its manifest with -f, or use an IP address"
	if known := append(elsewhere, here...); len(known) > 0 {
		hint = "they contain " + strings.Join(known[:min(len(known), 5)], ", ")
	}
	if strings.Contains(name, ".") {
		hint = "policies do not match DNS names, so use the host's IP address; " + hint
	}
	for _, service := range s.Services {
		inDNS := strings.HasPrefix(name+".", service.Name+"."+service.Namespace+".")
		named := service.Name == name && service.Namespace == end.Namespace
		if inDNS || named {
			hint = "it is a Service, and " + s.hintFor(service)
		}
	}
	return fmt.Errorf("%s/%s: is not a pod or a workload in the manifests; %s", end.Namespace, end.Name, hint)
}

// standIn is the kind of a pod that stands for the pods of a workload.
const standIn = "stand-in"

// ordinal parses the ordinal in a pod's name, and reports whether w is a StatefulSet that names its pods that way.
func ordinal(w manifest.Workload, pod string) (int, bool) {
	suffix, found := strings.CutPrefix(pod, w.Name+"-")
	n, err := strconv.Atoi(suffix)
	return n, w.Kind == "StatefulSet" && found && err == nil && n >= 0 && strconv.Itoa(n) == suffix
}

// These labels differ between the pods of a StatefulSet.
const (
	podNameLabel  = "statefulset.kubernetes.io/pod-name"
	podIndexLabel = "apps.kubernetes.io/pod-index"
)

// hasOrdinal reports whether n is among a StatefulSet's replicas. One that is scaled to zero counts as having one.
func hasOrdinal(w manifest.Workload, n int) bool {
	return n >= w.FirstOrdinal && (w.Replicas == nil || n < w.FirstOrdinal+max(*w.Replicas, 1))
}

// replicas expands a StatefulSet to those of its pods that a selector or manifest names, plus two others. It returns
// any other end unchanged.
func (s *scenario) replicas(end policy.End) (all []policy.End) {
	pod, found := s.find(end)
	if pod != nil || len(found) != 1 || found[0].Kind != "StatefulSet" || path.Base(end.Name) != found[0].Name {
		return []policy.End{end}
	}

	w := found[0]
	special := map[int]bool{}
	add := func(names ...string) {
		for _, name := range names {
			if n, ok := ordinal(w, name); ok {
				special[n] = true
			}
		}
	}

	for _, peer := range s.peers {
		for _, r := range peer.Pods {
			for _, value := range r.Values {
				if r.Key == podNameLabel || r.Key == podIndexLabel {
					add(value, w.Name+"-"+value)
				}
			}
		}
	}
	for _, p := range s.Pods {
		if p.Namespace == w.Namespace && !hasFinished(p) {
			add(p.Name)
		}
	}

	for n, want := w.FirstOrdinal, len(special)+2; len(special) < want; n++ {
		special[n] = true
	}

	for _, n := range slices.Sorted(maps.Keys(special)) {
		if hasOrdinal(w, n) {
			all = append(all, policy.End{Namespace: w.Namespace, Name: fmt.Sprint("pod/", w.Name, "-", n)})
		}
	}
	return all
}

// addPodOf adds a stand-in pod for a workload, with the labels that its controller would set, as far as we know them.
func (s *scenario) addPodOf(w manifest.Workload, name string, other *corev1.Pod) *corev1.Pod {
	isOther := func(name string) bool { return other != nil && other.Namespace == w.Namespace && other.Name == name }
	index, named := ordinal(w, name)
	p := &corev1.Pod{
		TypeMeta: metav1.TypeMeta{Kind: standIn}, Spec: w.Template.Spec,
		ObjectMeta: metav1.ObjectMeta{
			Namespace: w.Namespace, Name: name, Labels: labels.Merge(nil, w.Template.Labels),
			OwnerReferences: []metav1.OwnerReference{{Kind: w.Kind, Name: w.Name}},
		},
	}

	switch {
	case named && isOther(name):
		return other
	case w.Kind == "StatefulSet":
		if !named {
			index = w.FirstOrdinal
			if isOther(fmt.Sprint(w.Name, "-", index)) {
				index++
			}
		} else if !hasOrdinal(w, index) {
			s.warn("the replicas of the StatefulSet %s/%s do not include the pod %s", w.Namespace, w.Name, name)
		}
		p.Name = fmt.Sprint(w.Name, "-", index)
		p.Labels[podNameLabel] = p.Name
		p.Labels[podIndexLabel] = fmt.Sprint(index)
	case w.Kind == "Job":
		p.Labels["job-name"], p.Labels["batch.kubernetes.io/job-name"] = w.Name, w.Name
	}

	namesake := func() *corev1.Pod { return s.podsByName[objectName{p.Namespace, p.Name}] }
	if known := namesake(); known != nil && w.Kind == "StatefulSet" && !hasFinished(known) {
		return known
	}
	for n := 2; namesake() != nil; n++ {
		p.Name = fmt.Sprintf("%s#%d", name, n)
	}

	s.Pods = append(s.Pods, p)
	s.podsByName[objectName{p.Namespace, p.Name}] = p
	return p
}
