package policies

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/policy"
)

// nameLabel is the only label of a namespace that cannot change.
const nameLabel = "kubernetes.io/metadata.name"

// sink returns the enforcer's sink, wrapped so that the gate sees each change first.
func (g *gate) sink() policy.Sink {
	sink := g.enforcer.Sink()
	sink.Policies = gated[policy.Policy]{
		gate: g, next: sink.Policies,
		reset:  func() { g.policies = namesByNamespace{} },
		add:    func(p policy.Policy) { g.policies.add(p.Namespace, p.Name) },
		remove: func(p policy.Policy) { g.policies.remove(p.Namespace, p.Name) },
	}
	sink.Namespaces = gated[policy.Namespace]{
		gate: g, next: sink.Namespaces,
		reset:  func() { g.namespaces = nameSet{} },
		add:    func(n policy.Namespace) { g.namespaces[n.Name] = true },
		remove: func(n policy.Namespace) { delete(g.namespaces, n.Name) },
	}
	sink.Pods = g.scheduled

	if g.tiered {
		sink.ClusterPolicies = gated[policy.ClusterPolicy]{
			gate: g, next: sink.ClusterPolicies,
			reset:  func() { g.subjects = map[string]policy.ClusterPolicy{} },
			add:    func(p policy.ClusterPolicy) { g.subjects[p.Name] = dropMutableLabels(p) },
			remove: func(p policy.ClusterPolicy) { delete(g.subjects, p.Name) },
		}
	}
	return sink
}

// gated wraps a sink, so that a namespace is gated before the enforcer receives its first policy.
type gated[T any] struct {
	gate        *gate
	next        policy.Objects[T]
	reset       func()
	add, remove func(T)
}

func (g gated[T]) Replace(all []T) {
	g.change(g.reset, g.add, all, func(all ...T) { g.next.Replace(all) })
}

func (g gated[T]) Set(some ...T)    { g.change(func() {}, g.add, some, g.next.Set) }
func (g gated[T]) Delete(some ...T) { g.change(func() {}, g.remove, some, g.next.Delete) }

// change updates the gate and then forwards the objects. It holds the lock until the enforcer has them, so that a pod
// that finds its namespace gated waits for these very policies.
func (g gated[T]) change(first func(), note func(T), objects []T, forward func(...T)) {
	g.gate.mu.Lock()
	defer g.gate.mu.Unlock()

	first()
	for _, o := range objects {
		note(o)
	}

	g.gate.updateGate()
	forward(objects...)
}

// dropMutableLabels reduces the subject's namespace selector to its requirements on nameLabel, because a namespace can
// gain any other label while the agent is down. Invalid requirements stay: they make the policy select all pods.
func dropMutableLabels(p policy.ClusterPolicy) policy.ClusterPolicy {
	p.Namespaces = slices.DeleteFunc(slices.Clone(p.Namespaces), func(r policy.Requirement) bool {
		return r.Key != nameLabel && policy.Policy{Pods: policy.Selector{r}}.Validate() == nil
	})
	return p
}

// hasPolicyLists reports whether both NetworkPolicies and, if enabled, cluster policies are listed.
func (g *gate) hasPolicyLists() bool { return g.policies != nil && (g.subjects != nil || !g.tiered) }

// updateGate recomputes the gated and the open namespaces. It opens none until the policies are listed.
func (g *gate) updateGate() {
	complete := g.hasPolicyLists()
	var last remote.Gate
	if !complete {
		last = g.gatedNamespaces()
		if last.Closed == nil {
			return
		}
	}

	changed := g.setGatedNamespaces(namespacesToGate(last, g.policies, g.subjects))
	tiersArrived := complete && g.awaitsTiers.Swap(false)
	openChanged := g.updateOpenNamespaces() && g.hasPolicies()

	switch {
	case tiersArrived || changed:
		_ = g.writeFile() // sync repeats it, and reports the error
		g.trigger()
	case openChanged: // a burst of new namespaces shares one write, and their pods get the agent's answer meanwhile
		wait.Notify(g.podsChanged)
	}
}

// namespacesToGate returns the namespaces that last closes, that have policies, or that cluster policies may select.
func namespacesToGate(last remote.Gate, policies namesByNamespace, subjects map[string]policy.ClusterPolicy,
) (gate remote.Gate) {
	closes := func(name string) bool {
		if policies[name] != nil || last.Closes(name) {
			return true
		}
		namespace := policy.Namespace{Name: name, Labels: policy.NewLabels(map[string]string{nameLabel: name})}
		for _, p := range subjects {
			if p.MaySelect(namespace) {
				return true
			}
		}
		return false
	}

	// Collect the namespaces that are mentioned by name. All others share one outcome, that of AllNamespaces.
	names := slices.AppendSeq(slices.Concat(last.Closed, last.Open), maps.Keys(policies))
	for _, p := range subjects {
		for _, r := range p.Namespaces {
			names = append(names, r.Values...)
		}
	}
	slices.Sort(names)

	// The gate lists only the exceptions to that outcome.
	all := closes(remote.AllNamespaces)
	names = slices.DeleteFunc(slices.Compact(names), func(name string) bool { return name == "" || closes(name) == all })
	if all {
		return remote.Gate{Closed: []string{remote.AllNamespaces}, Open: names}
	}
	return remote.Gate{Closed: names}
}

// tieredPath returns the path of an empty marker file, which exists if the gate file covers cluster policies.
func tieredPath(c agent.Config) string {
	return filepath.Join(conflist.RemoteDir(c.DataDir, c.Network), "policy-cluster")
}

// writeFile updates the gate file and its marker. It removes the file while all new pods must wait for the cluster
// policies.
func (g *gate) writeFile() error {
	switch {
	case g.lacksTiers():
		return removeFile(remote.GatePath(g.socket))
	case !g.known():
		return nil
	case !g.tiered || g.awaitsTiers.Load():
		return errors.Join(removeFile(tieredPath(g.config)), g.fileContent().Write(g.socket))
	}

	if err := g.fileContent().Write(g.socket); err != nil {
		return err
	}

	if _, err := os.Lstat(tieredPath(g.config)); err == nil {
		return nil
	}
	if err := os.WriteFile(tieredPath(g.config), nil, 0o600); err != nil {
		return fmt.Errorf("record that the gate includes the cluster policies: %w", err)
	}
	return nil
}

// removeFile removes a file. A missing file is no error, even in a read-only directory.
func removeFile(path string) error {
	if _, missing := os.Lstat(path); missing == nil {
		return os.Remove(path)
	}
	return nil
}
