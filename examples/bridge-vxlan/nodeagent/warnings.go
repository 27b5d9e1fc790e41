package nodeagent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// lookForWarnings records the faults of this host that the agent does not repair and that do not
// make the node unready: pods can be attached, or the runtime does not call our plugin at all. It
// runs when the own node changes, and after each round of the engine that observed the kernel, so at the
// latest after a resync. It logs each new or resolved fault once.
func (a *agent) lookForWarnings() {
	if a.opts.dry {
		return
	}
	a.updating.Lock()
	defer a.updating.Unlock()
	found := slices.Concat(a.backend.Warnings(), a.bridgeWarnings(), a.failures(), a.full(), a.opts.precedence(), a.opts.missingPlugins(), a.featureWarnings())
	found = append(found, texts(flatten(errors.Join(a.cacheError, a.advertiseError, a.linkError)))...)
	for _, text := range found {
		if !slices.Contains(a.warnings, text) {
			a.log.Warn("this host needs attention", "reason", text)
		}
	}
	for _, text := range a.warnings {
		if !slices.Contains(found, text) {
			a.log.Info("this is over", "reason", text)
		}
	}
	a.warnings = found
}

// setFault sets one of the agent's errors for the next warnings.
func (a *agent) setFault(field *error, err error) {
	a.updating.Lock()
	defer a.updating.Unlock()
	*field = err
}

// warnOf returns a callback that sets one of the agent's errors and publishes it.
func (a *agent) warnOf(field *error) func(error) {
	return func(err error) {
		a.setFault(field, err)
		a.refresh()
	}
}

// failures returns the failing targets of this node if pods can still be attached. Failures for
// other nodes are in the targets of the report.
func (a *agent) failures() (found []string) {
	local := []string{a.bridge.Name(), a.podMTU.Name(), a.rules.Target().Name(), "vxlan listener", "vxlan sysctls", "vxlan addresses", "filter addresses", "filter rules", "filter forward"}
	if t, _ := a.tracker.Summary(); t.Self != nil && a.attaches(t.Self.PodCIDRs) {
		for _, target := range a.needed() {
			local = append(local, target.Name())
		}
		local = append(local, a.conflist.Name())
	}
	for _, t := range a.engine.Status().Targets {
		for _, failing := range t.Failing {
			if slices.Contains(local, t.Name) {
				found = append(found, fmt.Sprintf("%s is not as it should be, which may cost packets of pods: %v", t.Name, explainForeign(failing)))
			}
		}
	}
	return found
}

// attaches reports whether the present conflist, plugins and tunnel can attach pods of the Pod
// CIDRs, even if an update of them fails. A full disk during an update must not cost a node its
// pods.
func (a *agent) attaches(podCIDRs []netip.Prefix) bool {
	c, err := readConflist(a.opts.conflistPath())
	if err != nil || c.Name != a.opts.network || tunnelGone(a.opts.device) != "" {
		return false
	}
	for _, cidr := range podCIDRs {
		if !bytes.Contains(c.text, []byte(`"`+cidr.String()+`"`)) {
			return false
		}
	}
	return a.opts.binDir == "" || !slices.ContainsFunc(slices.Concat(plugins(), otherTypes(c.List)), func(name string) bool {
		return bytes.Contains(c.text, []byte(`"`+name+`"`)) && !isExecutable(filepath.Join(a.opts.binDir, name))
	})
}

// leasesTimeout limits the wait of a round for the lock of the leases, which a plugin that hangs may hold.
const leasesTimeout = 250 * time.Millisecond

// fullRanges returns a warning if new pods cannot get an address. The node stays ready: its pods
// work, and Kubernetes would evict them. While the leases are locked, it returns the last result.
func (a *agent) fullRanges(ctx context.Context) []string {
	conflist := a.opts.ownConflist()
	if conflist == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, leasesTimeout)
	defer cancel()
	var full *ipam.ExhaustedError
	switch err := plugin.CheckFree(ctx, conflist); {
	case errors.As(err, &full):
		a.fullFindings = []string{fmt.Sprintf("%s: all addresses of pods are taken, so that new pods wait for one; delete pods, look for stale leases in %s, or give the node a larger Pod CIDR",
			full.Ranges, a.opts.dataDir)}
	case !errors.Is(err, context.DeadlineExceeded):
		a.fullFindings = nil // STATUS reports other errors
	}
	return a.fullFindings
}
