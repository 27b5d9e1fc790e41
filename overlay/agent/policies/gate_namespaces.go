package policies

import (
	"errors"
	"maps"
	"slices"
	"sync"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

// Once the cluster has a policy, the gate file lists the open namespaces instead of the closed ones. A namespace that
// is created while the agent is down or cut off is then closed, because it may have come with a policy.

// maxListed limits the open namespaces in the gate file, which the plugin reads for each ADD.
const maxListed = 500

// A nameSet has names of namespaces.
type nameSet map[string]bool

func (s nameSet) keepOnly(others nameSet) {
	maps.DeleteFunc(s, func(name string, _ bool) bool { return !others[name] })
}

// isOpen reports whether we know that no policy selects pods in the namespace. It needs g.mu.
func (g *gate) isOpen(namespace string) bool {
	return g.known() && !g.lacksTiers() && !g.gatedNamespaces().Closes(namespace) && !g.isUnknown(namespace)
}

// isUnknown reports whether the namespace is closed only because it may have a policy that we have not received. It
// needs g.mu.
func (g *gate) isUnknown(namespace string) bool {
	if g.open == nil || namespace == "" || !g.hasPolicies() {
		return false
	}
	return !g.open[namespace] && !g.gatedNamespaces().Closes(namespace)
}

// stateOf returns the results of isOpen and isUnknown.
func (g *gate) stateOf(namespace string) (open, unknown bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.isOpen(namespace), g.isUnknown(namespace)
}

// updateOpenNamespaces removes the gated and the deleted namespaces from g.open, and reports whether it has changed. It
// adds namespaces only while the policies are listed and watched, because after a reconnection a Namespace can arrive
// before its policy.
func (g *gate) updateOpenNamespaces() (changed bool) {
	candidates := g.open
	if g.namespaces != nil && g.hasPolicyLists() && !g.missesPolicies {
		candidates = g.namespaces
	}
	if candidates == nil {
		return false
	}

	open := openAmong(candidates, g.gatedNamespaces())
	if g.namespaces != nil {
		open.keepOnly(g.namespaces)
	}

	changed = g.open == nil || !maps.Equal(open, g.open)
	g.open = open
	return changed
}

// openAmong returns the namespaces that a gate does not close. Calling Closes for each would take quadratic time.
func openAmong(namespaces nameSet, gate remote.Gate) nameSet {
	if open := listedAsOpen(gate); open != nil {
		open.keepOnly(namespaces)
		return open
	}

	open := maps.Clone(namespaces)
	for _, name := range gate.Closed {
		delete(open, name)
	}
	return open
}

// listedAsOpen returns the open namespaces of a gate file, or nil if the file lists the closed ones.
func listedAsOpen(gate remote.Gate) nameSet {
	if !slices.Contains(gate.Closed, remote.AllNamespaces) {
		return nil
	}

	open := nameSet{}
	for _, name := range gate.Open {
		open[name] = true
	}
	return open
}

// setSourceError stops opening namespaces while the source may miss policies.
func (g *gate) setSourceError(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.missesPolicies = slices.ContainsFunc(text.Flatten(err), mayConcernPolicies)
	g.updateGate()
}

// mayConcernPolicies reports false for an error that affects only the watch of Pods or Namespaces.
func mayConcernPolicies(err error) bool {
	var f reconcile.Finding
	return !errors.As(err, &f) || !slices.Contains([]string{"pods", "namespaces"}, f.Subject)
}

// fileContent returns the gate that the plugins get. It needs g.mu.
func (g *gate) fileContent() remote.Gate {
	content := g.gatedNamespaces()
	if g.open == nil || !g.hasPolicies() {
		return content
	}

	listed := g.open
	if len(listed) > maxListed {
		listed = g.localNamespaces()
		listed.keepOnly(g.open)
	}

	content.Closed = []string{remote.AllNamespaces}
	content.Open = slices.Sorted(maps.Keys(listed))
	return content
}

// localNamespaces returns kube-system, and the namespaces that have pods on this node. The links count too, because the
// Pods are not listed yet when the agent starts.
func (g *gate) localNamespaces() nameSet {
	names := g.scheduled.namespaces()
	names[metav1.NamespaceSystem] = true
	for _, pod := range g.pods.byLink {
		names[pod.Namespace] = true
	}
	return names
}

// namesByNamespace has the names of some objects. It has no entry for a namespace without any.
type namesByNamespace map[string]map[string]bool

func (n namesByNamespace) add(namespace, name string) {
	if n[namespace] == nil {
		n[namespace] = map[string]bool{}
	}
	n[namespace][name] = true
}

func (n namesByNamespace) remove(namespace, name string) {
	delete(n[namespace], name)
	if len(n[namespace]) == 0 {
		delete(n, namespace)
	}
}

// scheduledPods wraps the sink of pods, and records those of this node. The gate file must list a pod's namespace
// before its ADD, because the plugin refuses a pod without a veth pair in a closed namespace.
//
// It has a lock of its own, so that the pods of other nodes never wait for a sync of the gate.
type scheduledPods struct {
	node    string
	next    policy.Objects[policy.Pod]
	changed chan struct{} // gets a signal when a namespace has its first pod on this node

	mu    sync.Mutex
	names namesByNamespace
}

// Replace implements [policy.Objects].
func (s *scheduledPods) Replace(all []policy.Pod) {
	s.mu.Lock()
	clear(s.names)
	s.record(all)
	s.mu.Unlock()

	s.next.Replace(all)
}

// Set implements [policy.Objects].
func (s *scheduledPods) Set(pods ...policy.Pod) {
	s.mu.Lock()
	s.record(pods)
	s.mu.Unlock()

	s.next.Set(pods...)
}

// Delete implements [policy.Objects].
func (s *scheduledPods) Delete(pods ...policy.Pod) {
	s.mu.Lock()
	for _, p := range pods {
		s.names.remove(p.Namespace, p.Name)
	}
	s.mu.Unlock()

	s.next.Delete(pods...)
}

// record needs s.mu.
func (s *scheduledPods) record(pods []policy.Pod) {
	for _, p := range pods {
		if p.Node != s.node { // a StatefulSet may have moved it
			s.names.remove(p.Namespace, p.Name)
			continue
		}

		isFirst := s.names[p.Namespace] == nil
		s.names.add(p.Namespace, p.Name)
		if isFirst {
			wait.Notify(s.changed)
		}
	}
}

func (s *scheduledPods) namespaces() nameSet {
	s.mu.Lock()
	defer s.mu.Unlock()

	names := nameSet{}
	for name := range s.names {
		names[name] = true
	}
	return names
}
