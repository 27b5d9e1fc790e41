package nodeagent

import (
	"context"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	formerTarget     = "former tunnel"
	codeFormerTunnel = "former-tunnel"
)

// A formerBackend is the backend that the flags do not name. It is a store whose only key is the backend's name,
// and whose value is whether this host still has state of the backend.
type formerBackend struct {
	backend overlay.Backend
	present func(context.Context) (bool, error)
}

var _ reconcile.Store[string, bool] = formerBackend{}

// hooks returns a target that removes the backend: at once if the new backend has replaced it on this host, and
// otherwise when the own node is known, because only then the new one can be set up.
//
// The removal is a write in the first phase, and not a delete. So it precedes the rules of the filter, which no longer
// protect the former tunnel, and a rollout does not wait for held deletes.
func (f formerBackend) hooks(n *agent.Node, replaced bool) agent.Hooks {
	table := reconcile.NewTable(formerTarget, f, reconcile.TableOptions[string, bool]{
		Phase: -1,
		Format: func(name string, present bool) string {
			if present {
				return name + " is set up"
			}
			return name + " is removed"
		},
	})
	want := func() {
		if !table.Synced() && (replaced || n.Self() != nil) {
			table.Replace(map[string]bool{f.backend.Name(): false})
		}
	}
	want()
	return agent.Hooks{
		Targets:  []reconcile.Target{table},
		OnChange: func(overlay.Change) { want() },
		Plan:     func(context.Context) error { want(); return nil },
		Findings: func() reconcile.Findings { return f.findings(n.Engine()) },
	}
}

func (f formerBackend) findings(s reconcile.Status) (found reconcile.Findings) {
	for _, t := range s.Targets {
		if t.Name != formerTarget {
			continue
		}
		for _, failure := range t.Failing {
			found = append(found, reconcile.Finding{
				Code: codeFormerTunnel, Subject: f.backend.Name(),
				Message: "the former tunnel is not removed, and may still take packets: " + failure.Error(),
			})
		}
	}
	return found
}

// Observe implements [reconcile.Store].
func (f formerBackend) Observe(ctx context.Context) (map[string]bool, error) {
	present, err := f.present(ctx)
	return map[string]bool{f.backend.Name(): present}, err
}

// Apply implements [reconcile.Store].
func (f formerBackend) Apply(ctx context.Context, _ string, _ bool, _ *bool) error {
	return f.backend.Cleanup(ctx)
}

// Delete implements [reconcile.Store]. The key is always desired.
func (f formerBackend) Delete(context.Context, string, bool) error { return nil }

// hasVXLAN reports whether the host has a VXLAN device of a network, with any name, port and VNI.
func hasVXLAN(ctx context.Context, network string) (bool, error) {
	ns, err := netif.Current()
	if err != nil {
		return false, err
	}
	defer ns.Close()
	links, err := ns.Snapshot(ctx)
	return slices.ContainsFunc(links, func(l netif.Link) bool {
		return l.Kind == "vxlan" && l.Alias == "cnikit vxlan "+network
	}), err
}
