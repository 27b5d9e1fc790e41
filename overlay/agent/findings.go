package agent

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// The codes of the agent's own findings. Each internal package declares the codes of its findings.
const (
	// Defaults for features and backends that report only text.
	codeFeature           = "feature"
	codeFeatureCheck      = "feature-check"
	codeFeatureNote       = "feature-note"
	codeRolloutBlocked    = "rollout-blocked"
	codeBackend           = "backend"
	codeTunnelUnavailable = "tunnel-unavailable"

	codeNodesNotReceived   = "nodes-not-received"
	codeCacheError         = "cache-error"
	codeNodeAddressMissing = "node-address-missing"
	codeDataUnpublished    = "backend-data-unpublished"
	codeForwardingOff      = "forwarding-off"
	codePodMTU             = "pod-mtu"
	codeBridgeUnusable     = "bridge-unusable"
	codeStrandedPods       = "stranded-pods"
	codeMixedPlugins       = "mixed-plugins"
	codeUnmarkedLinks      = "unmarked-links"
	codeHooksSkipped       = "pod-hooks-skipped"
	codePluginChoice       = "plugin-choice"
	codeUnknownSource      = "unknown-tunnel-source"
	codeUntranslated       = "untranslated-client"
	codeHTTPPortBusy       = "http-port-busy"
	codePingNotPermitted   = "ping-not-permitted"

	// Only the command check has these.
	codeInvalidConfig      = "invalid-config"
	codeStateUnreadable    = "state-unreadable"
	codeFirewallUnreadable = "firewall-unreadable"
	codeTunnelTracked      = "tunnel-tracked"
	codeTunnelDrops        = "tunnel-drops"
	codeAgentNotRunning    = "agent-not-running"
)

// warn records the current findings of a part.
func (a *agent) warn(part string, found reconcile.Findings) {
	if a.faults.Set(part, found) {
		a.refreshSoon()
	}
}

// advise is warn for faults that cost no traffic.
func (a *agent) advise(part string, found reconcile.Findings) {
	if a.minorFaults.Set(part, found) {
		a.refreshSoon()
	}
}

// warnings returns the faults of this host that the agent does not repair and that do not make the node unready: pods
// can be attached, or the runtime does not call our plugin at all.
func (a *agent) warnings(ctx context.Context, known status.Facts, links []netif.Link) reconcile.Findings {
	local := slices.Concat(a.facts.Local, a.pods.Targets(), []reconcile.Target{a.rules.Target()})
	known.Local = slices.DeleteFunc(names(local), func(name string) bool { return slices.Contains(known.Needed, name) })
	found := slices.Concat(a.unpublished(), a.withoutFlannel(a.addRouteFindings(a.backendFindings())))
	if !a.opts.backendChecksHost() && a.converged(a.backend.Targets()...) {
		found = append(found, a.forwardingFindings()...)
	}
	found = slices.Concat(found, a.podFindings(ctx, links), known.Failures(), a.files.Findings(ctx, known.Engine))
	for _, h := range a.hooks {
		found = slices.Concat(found, call(h.Findings), h.lines(codeFeature, h.Warnings))
	}
	return slices.Concat(found, a.skippedHooks(), a.faults.All())
}

// advisories returns the faults that cost no traffic.
func (a *agent) advisories() (found reconcile.Findings) {
	for _, h := range a.hooks {
		found = slices.Concat(found, call(h.MinorFindings), h.lines(codeFeature, h.Advisories))
	}
	return slices.Concat(found, call(a.facts.MinorFindings), a.minorFaults.All())
}

// notes returns the states that are not faults.
func (a *agent) notes() reconcile.Findings {
	found := a.opts.pluginNotes()
	for _, h := range a.hooks {
		found = append(found, h.lines(codeFeatureNote, h.Notes)...)
	}
	return found
}

// call returns the result of an optional function, or the zero value.
func call[T any](optional func() T) (result T) {
	if optional != nil {
		result = optional()
	}
	return result
}

// lines returns the text of an optional hook as findings.
func (h started) lines(code string, hook func() []string) reconcile.Findings {
	return text.Lines(code, h.node.name, call(hook)...)
}

// obstacles returns the reasons why the backend cannot work on this host.
func (a *agent) obstacles() reconcile.Findings {
	return text.Findings(codeTunnelUnavailable, a.backend.Name(), call(a.facts.Obstacles))
}

// backendChecksHost reports whether the backend has findings of its own.
func (o *options) backendChecksHost() bool {
	own, _ := overlay.Describe(o.Backend)
	return own.Warnings != nil || own.Findings != nil
}

// backendFindings takes the lines from Warnings, if the backend has it, and their codes from Findings. So a healthy
// host is read only once.
func (a *agent) backendFindings() reconcile.Findings {
	if a.facts.Warnings == nil {
		return call(a.facts.Findings)
	}
	lines := a.facts.Warnings()
	if len(lines) == 0 {
		return nil
	}
	coded := call(a.facts.Findings)
	if a.facts.Findings != nil && !slices.Equal(lines, coded.Strings()) {
		lines = a.facts.Warnings() // a fault that has just ended would count without its code
	}
	found := text.Lines(codeBackend, a.backend.Name(), lines...)
	for _, f := range coded {
		if i := slices.Index(lines, f.Error()); i >= 0 {
			found[i] = f
		}
	}
	return found
}

// addRouteFindings adds the conflicting routes that the backend has not reported, as a wrapper of VXLAN may.
func (a *agent) addRouteFindings(ofBackend reconcile.Findings) reconcile.Findings {
	if a.routes == nil {
		return ofBackend
	}
	found := slices.Clone(ofBackend)
	for _, route := range a.routes.Findings() {
		if !slices.ContainsFunc(ofBackend, func(f reconcile.Finding) bool { return text.SameCause(f, route) }) {
			found = append(found, route)
		}
	}
	return found
}

// forwardingFindings returns a finding for each family of the pods that the host does not forward.
func (a *agent) forwardingFindings() (found reconcile.Findings) {
	self := a.summary().Self
	if self == nil {
		return nil
	}
	link := host.LinkWith(self.Underlay).Name
	for _, cidr := range self.PodCIDRs {
		key := "net/ipv4/conf/" + link + "/forwarding"
		if cidr.Addr().Is6() {
			key = "net/ipv6/conf/all/forwarding"
		}
		if host.Setting(key) == "0" {
			found = append(found, reconcile.Finding{
				Code: codeForwardingOff, Subject: key,
				Message: "this host does not forward packets to its pods", Fix: "run sysctl -w " + key + "=1",
			})
		}
	}
	return slices.Compact(found)
}

// unpublished returns a finding if the source lacks data of the backend, and the agent cannot publish it.
func (a *agent) unpublished() (found reconcile.Findings) {
	self := a.summary().Self
	if self == nil || a.advertises() {
		return nil
	}
	data := a.advertisement().Data
	for _, key := range slices.Sorted(maps.Keys(data)) {
		if self.Data[key] != data[key] {
			found = append(found, reconcile.Finding{
				Code: codeDataUnpublished, Subject: key,
				Message: fmt.Sprintf("other nodes do not have the value %s=%q of this node's backend", key, data[key]),
				Fix:     "add it to the data of the node in the source, or let the agent advertise it",
			})
		}
	}
	return found
}

// podFindings returns the faults of the pods' interfaces that the agent does not repair.
func (a *agent) podFindings(ctx context.Context, links []netif.Link) reconcile.Findings {
	found := slices.Concat(a.pods.Findings(ctx), a.underlay.FormerBridges(links), a.pluginFindings(links))
	subnets := conflist.Subnets(*cmp.Or(a.desired.Load(), new([]byte)))
	if len(subnets) > 0 { // otherwise only the IPAM plugin knows them
		for _, cidr := range a.files.MadeFor {
			if !slices.Contains(subnets, cidr) {
				subnets = append(subnets, cidr)
			}
		}
		found = append(found, a.stranded.findings(a.opts.files, subnets, links)...)
	}
	return append(found, a.opts.netfilterFindings()...)
}

// bridgeFindings returns an error about the bridge as findings.
func (a *agent) bridgeFindings(err error) reconcile.Findings {
	return text.Findings(codeBridgeUnusable, a.files.UsedBridge(), err)
}
