package doctor

import (
	"context"
	"net/netip"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// keepValues is part of the last advice, because -translate-sources is on by default only with -flannel.
const keepValues = "and keep the preset's other values, including translateSources"

// flannelState is the result of the search for flannel.
type flannelState struct {
	flannel.State
	self *overlay.Peer // nil: the routes are not known
	err  error
}

func (d *Doctor) observeFlannel(ctx context.Context, t overlay.Topology) {
	state, err := d.Flannel.Observe(ctx, t)
	d.observed = &flannelState{State: state, self: t.Self, err: err}
}

// ofFlannel reports whether a finding is about one of flannel's routes.
func (d *Doctor) ofFlannel(f reconcile.Finding) bool {
	return d.observed != nil && d.observed.Explains(f)
}

func (d *Doctor) notePending(format string, args ...any) {
	d.Notef("flannel", codes.FlannelPending, format, args...)
}

// Migration names the next step of a migration from flannel, and must follow all other checks. It never advises
// changing a single node, because the other nodes may still send to its devices.
func (d *Doctor) Migration(ctx context.Context) {
	if d.Files.Secondary { // Flannel may be the pod network, and stay.
		return
	}
	if d.observed == nil {
		d.observeFlannel(ctx, overlay.Topology{})
	}
	c, s := d.Flannel, d.observed
	if c.Step == "" {
		d.reportUnplanned()
		return
	}

	faults := text.Findings(codes.FlannelBlocked, "", s.err, c.Obstacles(s.State), s.StrictFilters())
	if len(faults) > 0 {
		d.Fail("flannel", faults...)
		return
	}

	switch {
	case s.self == nil:
		d.notePending("the next migration step is unknown, because this node's record is missing or unusable")
	case c.Step == flannel.Beside:
		d.reportBeside()
	case s.Leading > 0:
		d.notePending("%d routes of flannel are still in use; wait for the agent, or see its warnings", s.Leading)
	case !s.Found() && s.OldPods > 0:
		d.notePending("is gone, but %d of its pods still run; once no node has any, clear the Helm value flannel, %s",
			s.OldPods, keepValues)
	case !s.Found():
		d.OK("flannel", "is gone, with all its pods; once all nodes report this, clear the Helm value flannel, "+keepValues)
	case c.Step == flannel.Bypass:
		d.reportBypass()
	default:
		d.notePending("is not removed yet: %v; check that flanneld is gone, and that the agent has no faults", s.State)
	}
}

// reportUnplanned reports flannel on a node without -flannel. That is a fault if its routes divert packets, or if it
// keeps the agent from starting.
func (d *Doctor) reportUnplanned() {
	s := d.observed
	if !s.Found() {
		return
	}

	found := d.Flannel.Unplanned(s.State)
	if s.Leading > 0 || d.Flannel.Obstacles(s.State) != nil {
		d.Fail("flannel", found)
	} else {
		d.Note("flannel", found)
	}
}

// reportBypass advises deleting flannel only if nothing depends on it, and no fault suggests a rollback.
func (d *Doctor) reportBypass() {
	switch err := d.Flannel.Dependents(d.observed.State); {
	case err != nil:
		d.notePending("is still needed: %s", text.OneLine(err.Error()))
	case d.Faults > 0:
		d.notePending("is bypassed; keep it until the faults above are fixed, or roll back to flannel=beside")
	default:
		d.OK("flannel", "no longer carries this node's traffic; "+
			"next, once all nodes report this: delete flannel's DaemonSet, then set flannel=remove")
	}
}

// reportBeside reports whether the node is ready for -flannel=bypass.
func (d *Doctor) reportBeside() {
	s := d.observed
	switch {
	case !s.Found():
		d.notePending("is not on this node; to roll back, install it; otherwise set flannel=remove")
		return
	case s.Missing > 0:
		d.notePending("lacks routes to %d Pod CIDRs, so our tunnel carries their packets; "+
			"before you roll back, restart flanneld on all nodes", s.Missing)
	}

	for _, cidr := range s.NewFamilies() {
		d.notePending("has no subnet for the Pod CIDR %v, so only new pods get addresses of that family", cidr)
	}
	if !s.SendsFrom(netip.AddrPortFrom(s.self.Underlay, uint16(d.Flannel.Port))) {
		d.notePending(
			"does not use UDP port %d at %v, but our tunnel does; allow that port in your firewalls before the next step",
			d.Flannel.Port, s.self.Underlay)
	}

	if s.Missing == 0 {
		d.OK("flannel", "carries this node's traffic; once all agents are ready, set the Helm value flannel=bypass")
	}
}
