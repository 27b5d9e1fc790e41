package policies

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// withFlagFixes adds the second fix to each error about a missing RBAC permission: the flag that makes it unnecessary.
// Policies are on by default, so the operator may not want them.
func withFlagFixes(err error) error {
	var all []error
	for _, cause := range text.Flatten(err) {
		var f reconcile.Finding
		if errors.As(cause, &f) && f.Code == codes.APIForbidden {
			cause = fmt.Errorf("%w, or run the agent with %s=false", cause, flagThatReads(f.Subject))
		}
		all = append(all, cause)
	}
	return errors.Join(all...)
}

// flagThatReads returns the flag for which the policy source reads a resource.
func flagThatReads(resource string) string {
	switch resource {
	case "customresourcedefinitions", "clusternetworkpolicies", "nodes":
		return "-network-policy-cluster"
	}
	return "-network-policy"
}

// lacksTiers reports whether all new pods must wait for cluster policies that the gate doesn't know. If only the
// default has turned these on, the former agent's gate holds until the API server answers: nobody has relied on them
// yet, and an upgrade during an outage must not stop all pods.
func (g *gate) lacksTiers() bool {
	return g.unreadTiers.Load() || (g.tiersRequested && g.awaitsTiers.Load())
}

// setUnreadTiers makes all new pods wait while the agent may not read the cluster policies. Running pods keep their
// rules.
func (g *gate) setUnreadTiers(unread bool) {
	if g.unreadTiers.Swap(unread) == unread {
		return
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	_ = g.writeFile() // sync repeats it, and reports the error
	g.trigger()
}
