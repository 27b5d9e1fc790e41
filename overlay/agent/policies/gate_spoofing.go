package policies

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// spoofingInterval is how often we poll for links that sent spoofed packets. The kernel sends no event for them.
const spoofingInterval = 5 * time.Second

// tableFindings converts an error of the anti-spoofing tables. A kernel that lacks their modules is only an advisory
// while no policy relies on the pods' addresses.
func (g *gate) tableFindings(err error) error {
	level := reconcile.Warning
	if errors.Is(err, errors.ErrUnsupported) && !g.hasPolicies() {
		level = reconcile.Advisory
	}
	return withLevel(level, codes.AntiSpoofingFailed, err)
}

// spoofingFindings returns the last result of watchSpoofing.
func (g *gate) spoofingFindings() reconcile.Findings {
	return *cmp.Or(g.spoofing.Load(), new(reconcile.Findings))
}

// watchSpoofing keeps the spoofing findings up to date. It returns nil when ctx ends.
func (g *gate) watchSpoofing(ctx context.Context) error {
	for wait.Tick(ctx, spoofingInterval) {
		if found := g.findSpoofing(); !slices.Equal(found, g.spoofingFindings()) {
			g.spoofing.Store(&found)
			g.node.Refresh()
		}
	}
	return nil
}

// findSpoofing returns a finding for each restricted pod that the anti-spoofing tables have caught recently.
func (g *gate) findSpoofing() (found reconcile.Findings) {
	links, _ := g.guard.Spoofing() // sync reports tables that cannot be read
	outcome := "are dropped"
	if g.guard.Audit {
		outcome = "would be dropped without audit mode"
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	for _, link := range links {
		pod := g.pods.byLink[link]
		if pod == nil || g.mayRoute(pod) {
			continue
		}

		name := pod.describe(link)
		found = append(found, reconcile.Finding{
			Code: codes.SpoofedPackets, Subject: name,
			Message: "the pod " + name + " sends packets for addresses or VLANs that are not its own, and these " + outcome,
			Fix: "if it is a router that may bypass all policies, such as a VPN gateway, " +
				"add its namespace to -network-policy-routers (with cnikit's chart: policyRouters)",
		})
	}
	return found
}
