package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// refreshSoon makes keepFresh call refresh. Unlike refresh, hooks may call it.
func (a *agent) refreshSoon() { wait.Notify(a.pacer.due) }

func (a *agent) keepFresh(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-a.pacer.due:
			a.refresh(ctx)
		}
	}
}

// refresh sets the desired conflist, the findings and the status. Unchanged content is not written. It runs when the
// local node changes, and soon after each round that has observed the kernel, so at the latest after a resync.
func (a *agent) refresh(ctx context.Context) {
	if a.dry {
		return
	}

	a.updating.Lock()
	defer a.updating.Unlock()

	a.pacer.begin()
	a.receiving = a.converged(a.description.Essential...)
	a.role.want(ctx)
	for _, h := range a.hooks {
		if h.Advertise != nil {
			h.Advertise(a.advertisement())
		}
	}

	a.reporter.SetFindings(a.findings(ctx))
	a.reporter.Update(a.statusFacts())
}

// postponesRefresh reports whether the refresh for a round can wait, and then schedules it. Each starting pod causes
// rounds that find everything in order.
func (a *agent) postponesRefresh(r reconcile.Round) bool {
	last := a.lastReport()
	healthy := last.Ready && !last.Inherited && len(last.Blockers) == 0
	if !healthy || r.Full || r.Applied+r.Deleted+len(r.Failed) > 0 {
		return false
	}

	a.updating.Lock()
	defer a.updating.Unlock()
	return a.pacer.postpone()
}

// A pacer schedules the refreshes. Only due is safe for concurrent use.
type pacer struct {
	due       chan struct{}
	last      time.Time
	postponed bool // a timer will signal due
}

// begin records the start of a refresh.
func (p *pacer) begin() {
	p.last = time.Now()
	p.postponed = false
}

// postpone reports whether the last refresh is too recent for another one, and then schedules that.
func (p *pacer) postpone() bool {
	const leastPause = time.Second

	left := leastPause - time.Since(p.last)
	if left > 0 && !p.postponed {
		p.postponed = true
		time.AfterFunc(left, func() { wait.Notify(p.due) }) //nolint:forbidigo // it only signals keepFresh
	}
	return left > 0
}

// followMTU refreshes if the pod MTU has changed.
func (a *agent) followMTU(ctx context.Context) {
	mtu, _ := a.podMTU()
	a.updating.Lock()
	changed := mtu != a.mtu
	a.updating.Unlock()

	if changed {
		a.refresh(ctx)
	}
}

// tunnelCameUp reports whether the tunnel works now, but did not at the last refresh. It can converge
// without an observation, and the advertisement must not wait for the next resync.
func (a *agent) tunnelCameUp() bool {
	a.updating.Lock()
	defer a.updating.Unlock()
	return !a.receiving && a.converged(a.description.Essential...)
}

// updateStatus is the part of refresh that other nodes affect.
func (a *agent) updateStatus() {
	if a.dry || a.network == nil {
		return
	}

	a.updating.Lock()
	defer a.updating.Unlock()
	a.reporter.Update(a.statusFacts())
}

func (a *agent) closeReporter() {
	a.updating.Lock()
	defer a.updating.Unlock()
	a.reporter.Close()
}

// statusFacts collects the inputs of a status report.
func (a *agent) statusFacts() status.Facts {
	t := a.summary()
	return status.Facts{
		Node: a.opts.Node, Topology: t, Engine: a.network.Engine.Status(), MTU: a.mtu,
		SourceErrors: a.sourceErrors, NotReady: a.notReady, RenderErrors: a.files.RenderErrors,
		Stuck: a.stuckForAllPods(), StuckForOne: a.calls.StalledForOnePod(),
		PodCIDRsFor: a.files.PodCIDRsFor, Subnets: a.files.Subnets,
		OldConflist: t.Self != nil && !slices.Equal(a.files.MadeFor, t.Self.PodCIDRs),
		Needed:      targetNames(a.files.Needed()),
		Attaches:    func() bool { return t.Self != nil && a.role.attaches(*t.Self) },
		Explain:     a.files.Explain,
	}
}

func targetNames(targets []reconcile.Target) (all []string) {
	for _, t := range targets {
		all = append(all, t.Name())
	}
	return all
}

// converged reports whether all these targets have converged.
func (a *agent) converged(targets ...reconcile.Target) bool {
	wanted := targetNames(targets)
	return !slices.ContainsFunc(a.network.Engine.Status().Targets, func(s reconcile.TargetStatus) bool {
		return !s.Converged && slices.Contains(wanted, s.Name)
	})
}

// podMTU returns the pod MTU, or 0 while it is undetermined. The findings have the reason, unless an essential
// target of the backend will report it.
func (a *agent) podMTU() (int, reconcile.Findings) {
	self := a.summary().Self
	limit := a.opts.MTU

	var maxMTU int
	switch {
	case a.description.MTU != nil:
		maxMTU = a.description.MTU()
		if maxMTU == 0 && self != nil && len(a.description.Essential) == 0 {
			if obstacles := a.obstacles(); obstacles != nil {
				return 0, obstacles
			}
			return 0, text.Lines(codes.PodMTU, "", "the backend "+a.backend.Name()+" has not determined the pod MTU")
		}
	case self != nil:
		link := host.LinkWith(self.Underlay)
		if link.MTU == 0 {
			return 0, reconcile.Findings{{
				Code: codes.NodeAddressMissing, Subject: self.Underlay.String(),
				Message: fmt.Sprintf("this host does not have the node's address %v", self.Underlay),
				Fix:     "add it to an interface, or correct the node's address",
			}}
		}
		if a.filter == nil { // Without a backend, the features choose the MTU of their networks.
			return 0, nil
		}

		maxMTU = link.MTU - a.backend.Overhead()
		if limit > maxMTU {
			return 0, text.Findings(codes.PodMTU, "", cli.Invalid("-mtu", limit, "is too large for "+link.Name,
				fmt.Sprintf("use %d or less", maxMTU)))
		}
	}

	return min(maxMTU, cmp.Or(limit, maxMTU)), nil
}

// advertises reports whether a feature publishes the values of this node.
func (a *agent) advertises() bool {
	return slices.ContainsFunc(a.hooks, func(h startedFeature) bool { return h.Advertise != nil })
}

// advertisement returns the values to publish. It includes the backend's once the node can receive packets with them.
func (a *agent) advertisement() Advertisement {
	ad := Advertisement{Addresses: a.underlay.Addresses()}
	if a.description.Advertise != nil && a.mtu != 0 && a.receiving {
		ad.Tunnel, ad.Data = a.description.Advertise()
	}
	return ad
}

// strictReadiness also fails while a rollout must not move on to the next node.
func (a *agent) strictReadiness() error {
	if err := a.probes.Ready(); err != nil {
		return err
	}
	if blockers := a.lastReport().Blockers; len(blockers) > 0 {
		return errors.New(strings.Join(blockers, "; "))
	}
	return a.checkRestored()
}

func (a *agent) lastReport() status.Report {
	r, _ := a.reporter.Last()
	return r
}

// blockers returns the reasons why the strict probe fails on a ready node.
func (a *agent) blockers(r *status.Report, found reconcile.Findings) reconcile.Findings {
	switch {
	case !r.Ready:
		return nil
	case r.Inherited && a.summary().Self == nil:
		if reasons := a.statusFacts().MissingNodeReasons(); len(reasons) > 0 { // empty during a normal start
			return reasons
		}
	case r.Stale: // ends for good with the first list of nodes
		const reason = "this agent has not received the nodes yet"
		if a.opts.Secondary { // The status has a line with the cause, and another for each of the program's watches.
			return text.Lines(codes.NodesNotReceived, "", reason)
		}
		return text.Lines(codes.NodesNotReceived, "", strings.Join(append([]string{reason}, r.Source...), ": "))
	}
	return status.Select(found, reconcile.Blocker)
}
