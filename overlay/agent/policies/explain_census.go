package policies

import (
	"slices"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/labels"

	"github.com/cnikit/cnikit/overlay/policy"
)

// A census has the labels of all namespaces and pods, to tell whether a policy selects any. A workload counts as a pod.
type census struct {
	byName           map[string]*population
	namespaces, pods labelIndex
}

// A population is a namespace with its pods.
type population struct {
	policy.Namespace
	pods labelIndex
}

// newCensus also adds the namespaces that have a pod, but no manifest.
func (s *scenario) newCensus() *census {
	c := &census{byName: map[string]*population{}}
	addNamespace := func(name string, own labels.Set) {
		n := newLabeled(labels.Merge(own, labels.Set{corev1.LabelMetadataName: name}), nil)
		n.in = &population{Namespace: policy.Namespace{Name: name, Labels: n.labels}}
		c.byName[name] = n.in
		c.namespaces.add(n)
	}
	addPod := func(namespace string, own labels.Set) {
		if c.byName[namespace] == nil {
			addNamespace(namespace, nil)
		}
		pod := newLabeled(own, c.byName[namespace])
		c.pods.add(pod)
		pod.in.pods.add(pod)
	}

	for _, n := range s.Namespaces {
		addNamespace(n.Name, n.Labels)
	}
	for _, p := range s.Pods {
		addPod(p.Namespace, p.Labels)
	}
	for _, w := range s.Workloads {
		addPod(w.Namespace, w.Template.Labels)
	}
	return c
}

// forTemplates returns a selector without the labels that controllers add, because a pod template lacks them.
func forTemplates(selector policy.Selector) policy.Selector {
	ofControllers := []string{podNameLabel, podIndexLabel, "job-name", "batch.kubernetes.io/job-name"}
	return slices.DeleteFunc(slices.Clone(selector), func(r policy.Requirement) bool {
		return slices.Contains(ofControllers, r.Key)
	})
}

func (n *population) hasPod(selector policy.Selector) bool {
	return n.pods.candidates(selector).has(func(pod *labeled) bool { return selector.Matches(pod.labels) })
}

// hasSubject reports whether a cluster policy may select a pod or, if it has no pod selector, a namespace.
func (c *census) hasSubject(p policy.ClusterPolicy) bool {
	selector := forTemplates(p.Pods)
	namespaces, pods := c.namespaces.candidates(p.Namespaces), c.pods.candidates(selector)
	if len(p.Pods) > 0 && pods.count() < namespaces.count() {
		return pods.has(func(pod *labeled) bool { return selector.Matches(pod.labels) && p.MaySelect(pod.in.Namespace) })
	}

	return namespaces.has(func(n *labeled) bool {
		return p.MaySelect(n.in.Namespace) && (len(p.Pods) == 0 || n.in.hasPod(selector))
	})
}

// A labeled is a pod or a namespace.
type labeled struct {
	set    labels.Set
	labels policy.Labels // the same, for selectors
	in     *population
}

func newLabeled(set labels.Set, in *population) *labeled {
	return &labeled{set: set, labels: policy.NewLabels(set), in: in}
}

// A labelIndex finds objects by their labels, so that not every policy has to try every object.
type labelIndex struct {
	all []*labeled

	// The first search fills these, because most namespaces are never searched.
	byKey   map[string][]*labeled
	byLabel map[[2]string][]*labeled
}

// add must precede all searches.
func (x *labelIndex) add(o *labeled) { x.all = append(x.all, o) }

func (x *labelIndex) fill() {
	x.byKey, x.byLabel = map[string][]*labeled{}, map[[2]string][]*labeled{}
	for _, o := range x.all {
		for key, value := range o.set {
			label := [2]string{key, value}
			x.byKey[key], x.byLabel[label] = append(x.byKey[key], o), append(x.byLabel[label], o)
		}
	}
}

// candidates returns the objects that meet the selector's narrowest requirement for a label, or else all objects.
func (x *labelIndex) candidates(selector policy.Selector) shortlist {
	if x.byKey == nil && len(selector) > 0 {
		x.fill()
	}

	fewest, count := shortlist{x.all}, len(x.all)
	for _, r := range selector {
		var found shortlist
		switch r.Operator {
		case policy.Exists:
			found = shortlist{x.byKey[r.Key]}
		case policy.In:
			for _, value := range r.Values {
				found = append(found, x.byLabel[[2]string{r.Key, value}])
			}
		default:
			continue
		}

		if found.count() < count {
			fewest, count = found, found.count()
		}
	}
	return fewest
}

// A shortlist has objects in parts, which a [labelIndex] need not copy.
type shortlist [][]*labeled

func (s shortlist) count() (n int) {
	for _, part := range s {
		n += len(part)
	}
	return n
}

func (s shortlist) has(wanted func(*labeled) bool) bool {
	return slices.ContainsFunc(s, func(part []*labeled) bool { return slices.ContainsFunc(part, wanted) })
}
