package policies

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/policy"
)

// nameLabel is the only label of a namespace that cannot change.
const nameLabel = "kubernetes.io/metadata.name"

// sink returns the sink of the enforcer, with the gate before its policies.
func (g *gate) sink() policy.Sink {
	sink := g.enforcer.Sink()
	sink.Policies = gated[policy.Policy]{
		g, sink.Policies, func() { g.policies = map[string]map[string]bool{} }, g.addPolicy, g.removePolicy,
	}
	if g.tiered {
		sink.ClusterPolicies = gated[policy.ClusterPolicy]{
			g, sink.ClusterPolicies, func() { g.subjects = map[string]policy.ClusterPolicy{} },
			func(p policy.ClusterPolicy) { g.subjects[p.Name] = byNameAlone(p) },
			func(p policy.ClusterPolicy) { delete(g.subjects, p.Name) },
		}
	}
	return sink
}

// gated closes a namespace before the enforcer has the first policy for it.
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

// change holds the lock until the enforcer has the policies, so that a pod that finds its namespace closed
// waits for these.
func (g gated[T]) change(first func(), note func(T), policies []T, forward func(...T)) {
	g.gate.mu.Lock()
	defer g.gate.mu.Unlock()
	first()
	for _, p := range policies {
		note(p)
	}
	g.gate.updateGate()
	forward(policies...)
}

func (g *gate) addPolicy(p policy.Policy) {
	if g.policies[p.Namespace] == nil {
		g.policies[p.Namespace] = map[string]bool{}
	}
	g.policies[p.Namespace][p.Name] = true
}

func (g *gate) removePolicy(p policy.Policy) {
	delete(g.policies[p.Namespace], p.Name)
	if len(g.policies[p.Namespace]) == 0 {
		delete(g.policies, p.Namespace)
	}
}

// byNameAlone drops the requirements on the other labels of a namespace, because it can get any of these while the
// agent is down. An invalid requirement stays, because it makes the policy select all pods.
func byNameAlone(p policy.ClusterPolicy) policy.ClusterPolicy {
	p.Namespaces = slices.DeleteFunc(slices.Clone(p.Namespaces), func(r policy.Requirement) bool {
		return r.Key != nameLabel && policy.Policy{Pods: policy.Selector{r}}.Validate() == nil
	})
	return p
}

// updateGate follows a change of the policies. Until both kinds are listed, it does not open a namespace.
func (g *gate) updateGate() {
	complete := g.policies != nil && (g.subjects != nil || !g.tiered)
	var last remote.Gate
	if !complete {
		last = g.gatedNamespaces()
		if last.Closed == nil {
			return
		}
	}
	changed := g.setGatedNamespaces(namespacesToGate(last, g.policies, g.subjects))
	if complete && g.awaitsTiers.Swap(false) || changed {
		_ = g.writeFile() // sync repeats it, and reports the error
		g.trigger()
	}
}

// namespacesToGate returns the namespaces that last closes, that have policies, or that cluster policies may select.
func namespacesToGate(last remote.Gate, policies map[string]map[string]bool, subjects map[string]policy.ClusterPolicy,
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
	// All names that are not mentioned have the same outcome, for which AllNamespaces stands.
	names := slices.AppendSeq(slices.Concat(last.Closed, last.Open), maps.Keys(policies))
	for _, p := range subjects {
		for _, r := range p.Namespaces {
			names = append(names, r.Values...)
		}
	}
	slices.Sort(names)
	all := closes(remote.AllNamespaces)
	names = slices.DeleteFunc(slices.Compact(names), func(name string) bool { return name == "" || closes(name) == all })
	if all {
		return remote.Gate{Closed: []string{remote.AllNamespaces}, Open: names}
	}
	return remote.Gate{Closed: names}
}

// tieredPath returns the path of an empty file, which exists if the gate includes the cluster policies.
func tieredPath(c agent.Config) string {
	return filepath.Join(conflist.RemoteDir(c.DataDir, c.Network), "policy-cluster")
}

// writeFile removes a gate that has ignored the cluster policies, so that all pods wait for their first list.
func (g *gate) writeFile() error {
	switch {
	case g.awaitsTiers.Load():
		return removeFile(remote.GatePath(g.socket))
	case !g.known():
		return nil
	case !g.tiered:
		return errors.Join(removeFile(tieredPath(g.config)), g.gatedNamespaces().Write(g.socket))
	}
	if err := g.gatedNamespaces().Write(g.socket); err != nil {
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

// removeFile succeeds for an absent file, also in a read-only directory.
func removeFile(path string) error {
	if _, missing := os.Lstat(path); missing == nil {
		return os.Remove(path)
	}
	return nil
}
