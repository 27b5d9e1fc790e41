package doctor

import (
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// A sighting is the result of the look for flannel.
type sighting struct {
	flannel.State
	self *overlay.Peer // nil: the routes are not known
	err  error
}

func (d *Doctor) lookForFlannel(t overlay.Topology) {
	state, err := d.Flannel.Look(t)
	d.seen = &sighting{state, t.Self, err}
}

// flannel names the next step of a change from flannel. It never advises a change of one node: the other nodes may
// still send to its devices.
func (d *Doctor) flannel() {
	if d.seen == nil {
		d.lookForFlannel(overlay.Topology{})
	}
	c, s := d.Flannel, d.seen
	if c.Step == "" {
		d.unplanned()
		return
	}
	if faults := text.Causes(s.err, c.Obstacles(s.State), s.StrictFilters()); len(faults) > 0 {
		d.Judge("flannel", "", faults...)
		return
	}
	switch {
	case s.self == nil:
		d.Note("flannel", "the next step is not known without this node's record")
	case c.Step == flannel.Beside:
		d.beside()
	case s.Leading > 0:
		d.Note("flannel", "%d routes of flannel are still in use; wait for the agent, or see its warnings", s.Leading)
	case !s.Found() && s.OldPods > 0:
		d.Note("flannel", "is gone, but %d of its pods run; set flannel= when no node has any", s.OldPods)
	case !s.Found():
		d.Judge("flannel", "is gone, with all its pods; set flannel= when all nodes say so")
	case c.Step == flannel.Bypass:
		d.Judge("flannel", "does not carry packets of this node; "+
			"next, when all nodes say so: delete flannel's DaemonSet, then set flannel=remove")
	default:
		d.Note("flannel", "is not removed yet: %v; see that flanneld is gone, and that the agent has no faults", s.State)
	}
}

// unplanned reports a flannel that the agent does not expect. That is a fault as soon as its routes divert packets.
func (d *Doctor) unplanned() {
	s := d.seen
	if !s.Found() {
		return
	}
	advice := "is on this node (" + s.String() + "); do not delete anything of it on single nodes; " +
		"next: deploy with the preset from-flannel.yaml, which sets flannel=beside, see " + flannel.Page
	if err := d.Flannel.Unsupported(s.State); err != nil {
		advice = err.Error()
	} else if s.Conflist == nil {
		advice = "has left " + s.String() + "; set flannel=remove if flanneld is gone from all nodes, see " + flannel.Page
	}
	if s.Leading > 0 {
		d.Judge("flannel", "", advice)
	} else {
		d.Note("flannel", "%s", advice)
	}
}

func (d *Doctor) beside() {
	s := d.seen
	switch {
	case !s.Found():
		d.Note("flannel", "is not on this node; to go back, install it; otherwise set flannel=remove")
		return
	case s.Missing > 0:
		d.Note("flannel", "lacks routes to %d Pod CIDRs, so our tunnel carries their packets; "+
			"before you go back, restart flanneld on all nodes", s.Missing)
	}
	if s.Port != d.Flannel.Port || !slices.Contains(s.Sources, s.self.Underlay) {
		d.Note("flannel", "does not use UDP port %d at %v, as our tunnel does; let firewalls pass it before the next step",
			d.Flannel.Port, s.self.Underlay)
	}
	if s.Missing == 0 {
		d.Judge("flannel", "carries the packets of this node; next, when the agents of all nodes are ready: "+
			"set flannel=bypass")
	}
}
