package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// refreshSoon makes keepFresh call refresh. Unlike refresh, hooks may call it.
func (a *agent) refreshSoon() { host.Nudge(a.refreshes) }

func (a *agent) keepFresh(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-a.refreshes:
			a.refresh(ctx)
		}
	}
}

// warn records the current error of a part, or nil.
func (a *agent) warn(subject string, err error) {
	if a.faults.Set(subject, err) {
		a.refreshSoon()
	}
}

// advise is warn for a fault that costs no traffic.
func (a *agent) advise(subject string, err error) {
	if a.minorFaults.Set(subject, err) {
		a.refreshSoon()
	}
}

// refresh sets the desired conflist, the warnings and the status. Unchanged content is not written. It runs when the
// own node changes, and after each round that has observed the kernel, so at the latest after a resync.
func (a *agent) refresh(ctx context.Context) {
	if a.dry {
		return
	}
	a.updating.Lock()
	defer a.updating.Unlock()
	a.wantConflist(ctx)
	a.advertise()
	a.advisories = append(a.collect(func(h Hooks) func() []string { return h.Advisories }), a.minorFaults.Lines()...)
	found := a.warnings(ctx)
	for _, h := range a.hooks {
		if h.Findings != nil {
			found = append(found, h.Findings().Strings()...)
		}
		if h.MinorFindings != nil {
			a.advisories = append(a.advisories, h.MinorFindings().Strings()...)
		}
	}
	a.reporter.SetWarnings(append(found, a.advisories...))
	a.hostBlockers = a.findHostBlockers()
	a.reporter.Update(a.known())
}

// followMTU refreshes if the backend has another MTU.
func (a *agent) followMTU(ctx context.Context) {
	mtu, _ := a.podMTU()
	a.updating.Lock()
	changed := mtu != a.mtu
	a.updating.Unlock()
	if changed {
		a.refresh(ctx)
	}
}

// updateStatus is the part of refresh that other nodes affect.
func (a *agent) updateStatus() {
	if a.dry || a.network == nil {
		return
	}
	a.updating.Lock()
	defer a.updating.Unlock()
	a.reporter.Update(a.known())
}

// known returns the facts for a report.
func (a *agent) known() status.Facts {
	t := a.summary()
	return status.Facts{
		Node: a.opts.Node, Topology: t, Engine: a.network.Engine.Status(), MTU: a.mtu,
		Trouble: a.trouble, Unfit: a.unfit, Flaw: a.files.Flaw,
		OldConflist: t.Self != nil && !slices.Equal(a.files.MadeFor, t.Self.PodCIDRs),
		Needed:      names(a.files.Needed()),
		Attaches:    func() bool { return t.Self != nil && a.files.Attaches(t.Self.PodCIDRs) },
		Explain:     a.files.Explain,
	}
}

func names(targets []reconcile.Target) (all []string) {
	for _, t := range targets {
		all = append(all, t.Name())
	}
	return all
}

// converged reports whether all these targets have converged.
func (a *agent) converged(targets ...reconcile.Target) bool {
	wanted := names(targets)
	return !slices.ContainsFunc(a.network.Engine.Status().Targets, func(s reconcile.TargetStatus) bool {
		return !s.Converged && slices.Contains(wanted, s.Name)
	})
}

// wantConflist sets the desired conflist and the state of the pods' interfaces. It leaves the conflist unchanged while
// the bridge has the gateways of other Pod CIDRs, or if it cannot make a new one.
//
// A "bridge" of another kind delays only the first conflist. Later, pods may be attached, and a runtime without a
// conflist cannot delete them; STATUS reports the fault. Runtimes without STATUS (CNI 1.0) still schedule pods here,
// and their ADD fails with the plugin's error.
func (a *agent) wantConflist(ctx context.Context) {
	self := a.summary().Self
	mtu, err := a.podMTU()
	if a.mtu = mtu; err == nil && a.files.UsedBridge() != "" {
		err = a.pods.CheckBridge()
	}
	if err != nil {
		a.unfit = err.Error()
		return
	}
	if self == nil || mtu == 0 {
		return
	}
	if a.unfit = a.tooNarrow(self.PodCIDRs, mtu); a.unfit != "" {
		return
	}
	content, err := a.files.Make(ctx, self.PodCIDRs, mtu, a.offered())
	if errors.Is(err, context.Canceled) {
		return
	}
	a.pods.SetPodCIDRs(self.PodCIDRs, a.trigger)
	switch {
	case err != nil:
		a.unfit = err.Error()
	case a.dry || a.converged(a.pods.Essential()):
		a.pods.SetConflist(content, self.PodCIDRs)
		a.files.Set(content, self.PodCIDRs)
		a.desired.Store(&content)
	}
}

// podMTU returns the MTU of pods, or 0 while it is undetermined. The error has the reason, unless an essential target
// of the backend will report it.
func (a *agent) podMTU() (int, error) {
	self, limit := a.summary().Self, a.opts.MTU
	var most int
	switch {
	case a.facts.MTU != nil:
		most = a.facts.MTU()
		if most == 0 && self != nil && len(a.facts.Essential) == 0 {
			return 0, cmp.Or(a.obstacles(), fmt.Errorf("the backend %s has not determined the MTU of pods", a.backend.Name()))
		}
	case self != nil:
		link := host.LinkWith(self.Underlay)
		if link.MTU == 0 {
			return 0, fmt.Errorf("this host does not have the node's address %v; add it to an interface, or correct the node",
				self.Underlay)
		}
		most = link.MTU - a.backend.Overhead()
		if limit > most {
			return 0, &cni.FieldError{
				Key: "-mtu", Value: limit, Reason: "is too large for " + link.Name, Fix: fmt.Sprintf("use %d or less", most),
			}
		}
	}
	return min(most, cmp.Or(limit, most)), nil
}

// obstacles returns the reasons why the backend cannot work on this host.
func (a *agent) obstacles() error {
	if a.facts.Obstacles == nil {
		return nil
	}
	return a.facts.Obstacles()
}

// tooNarrow returns an error text if the underlay's MTU is too small for IPv6 (RFC 8200, section
// 5), else "". A given MTU is checked with its flag.
func (a *agent) tooNarrow(podCIDRs []netip.Prefix, mtu int) string {
	const least = 1280
	if mtu >= least || !slices.ContainsFunc(podCIDRs, func(p netip.Prefix) bool { return p.Addr().Is6() }) {
		return ""
	}
	overhead := a.backend.Overhead()
	return fmt.Sprintf("the underlay's MTU of %d less %d for the tunnel is %d, and pods with IPv6 need %d; "+
		"raise it to %d or more, or give the nodes Pod CIDRs of IPv4 alone",
		mtu+overhead, overhead, mtu, least, least+overhead)
}

// advertises reports whether a feature publishes the values of this node.
func (a *agent) advertises() bool {
	return slices.ContainsFunc(a.hooks, func(h started) bool { return h.Advertise != nil })
}

// advertisement has the values of the backend as soon as the node receives with them.
func (a *agent) advertisement() Advertisement {
	ad := Advertisement{Addresses: a.underlay.Addresses()}
	if a.facts.Advertise != nil && a.mtu != 0 && a.converged(a.facts.Essential...) {
		ad.Tunnel, ad.Data = a.facts.Advertise()
	}
	return ad
}

func (a *agent) advertise() {
	for _, h := range a.hooks {
		if h.Advertise != nil {
			h.Advertise(a.advertisement())
		}
	}
}

// warnings returns the faults of this host that the agent does not repair and that do not make the node unready: pods
// can be attached, or the runtime does not call our plugin at all.
func (a *agent) warnings(ctx context.Context) []string {
	known := a.known()
	local := slices.Concat(a.facts.Local, a.pods.Targets(), []reconcile.Target{a.rules.Target()})
	known.Local = slices.DeleteFunc(names(local), func(name string) bool { return slices.Contains(known.Needed, name) })
	found := slices.Concat(a.backendWarnings(), a.podWarnings(), known.Failures(), a.files.Warnings(ctx, known.Engine))
	return slices.Concat(found, a.collect(func(h Hooks) func() []string { return h.Warnings }), a.faults.Lines())
}

// backendWarnings looks at forwarding for a backend that does not have warnings of its own.
func (a *agent) backendWarnings() []string {
	found := a.unpublished()
	if a.facts.Warnings != nil {
		found = append(found, a.withoutFlannel(a.facts.Warnings())...)
	}
	self := a.summary().Self
	if own, _ := overlay.Describe(a.opts.Backend); own.Warnings != nil || self == nil ||
		!a.converged(a.backend.Targets()...) {
		return found
	}
	link := host.LinkWith(self.Underlay).Name
	for _, cidr := range self.PodCIDRs {
		key := "net/ipv4/conf/" + link + "/forwarding"
		if cidr.Addr().Is6() {
			key = "net/ipv6/conf/all/forwarding"
		}
		if host.Setting(key) == "0" {
			found = append(found, fmt.Sprintf("this host does not forward packets to its pods; run sysctl -w %s=1", key))
		}
	}
	return slices.Compact(found)
}

// unpublished returns a warning if the source lacks data of the backend, and the agent cannot publish it.
func (a *agent) unpublished() (found []string) {
	self := a.summary().Self
	if self == nil || a.advertises() {
		return nil
	}
	data := a.advertisement().Data
	for _, key := range slices.Sorted(maps.Keys(data)) {
		if self.Data[key] != data[key] {
			found = append(found, fmt.Sprintf("other nodes do not have the value %s=%q of this node's backend; "+
				"add it to the data of the node in the source, or let the agent advertise it", key, data[key]))
		}
	}
	return found
}

// podWarnings returns the faults of the pods' interfaces that the agent does not repair.
func (a *agent) podWarnings() []string {
	links, _ := host.Links() // the targets report the error
	found := slices.Concat(a.pods.Warnings(), a.underlay.FormerBridges(), a.pluginWarnings(links))
	subnets := conflist.Subnets(*cmp.Or(a.desired.Load(), new([]byte)))
	if len(subnets) > 0 { // otherwise only the IPAM plugin knows them
		for _, cidr := range a.files.MadeFor {
			if !slices.Contains(subnets, cidr) {
				subnets = append(subnets, cidr)
			}
		}
		found = append(found, a.stranded.warnings(a.opts.files, subnets, links)...)
	}
	return append(found, a.opts.netfilterWarnings()...)
}
