package overlaytest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// An agent is one agent process on a node. Unlike [overlay.Agent] it calls its backend in the node's namespace, and
// passes only whole topologies, so that a bug in ChangePeers fails only the case for ChangePeers. Its engine has no
// periodic resync, which would hide faults that last a minute in production.
type agent struct {
	*namespace
	backend     overlay.Backend
	description overlay.Description
	engine      *reconcile.Engine

	running, watching *task
	writes            atomic.Int64
	failedWrite       atomic.Pointer[reconcile.KeyError] // the last one, even if a retry has succeeded
	topology          *overlay.Topology                  // the last one
	refusal           error                              // from the last SetTopology
	closed            bool
}

// newAgent returns an agent whose engine does not run yet.
func newAgent(n *node, fresh func(Host) overlay.Backend) *agent {
	a := &agent{namespace: n.namespace}
	var targets []reconcile.Target
	a.do(func() {
		a.backend = fresh(n.host)
		a.description = a.backend.Describe()
		targets = a.backend.Targets()
	})
	a.Cleanup(a.close)

	// Run without periodic resyncs, coalescing delays or a limit on deletions.
	engine, err := reconcile.New(reconcile.Options{
		Targets: targets, Resync: -1, Coalesce: -1, MaxDeleteShare: 1, OnRound: a.recordRound,
	})
	a.must(err, "create an engine for the targets")
	a.engine = engine
	return a
}

func (a *agent) recordRound(r reconcile.Round) {
	a.writes.Add(int64(r.Applied + r.Deleted))
	for _, failed := range r.Failed {
		if failed.Key != "" {
			a.failedWrite.Store(&failed)
		}
	}
}

// do calls fn in the namespace.
func (a *agent) do(fn func()) {
	a.must(a.ns.Do(func() error { fn(); return nil }), "enter the namespace")
}

func (a *agent) run() {
	a.watching = a.spawn("Watch", func(ctx context.Context) error {
		return a.ns.Do(func() error { return a.backend.Watch(ctx, a.engine.Trigger) })
	})
	a.runEngine()
}

func (a *agent) runEngine() {
	a.running = a.spawn("the engine", func(ctx context.Context) error {
		return a.ns.Do(func() error { return a.engine.Run(ctx) })
	})
}

// pause calls fn while the engine does not run. The engine then starts with a resync, so pause is only for changes that
// a backend may leave to one.
func (a *agent) pause(fn func()) {
	a.Helper()
	a.must(a.stopTask(a.running), "run the engine")
	fn()
	a.runEngine()
}

// halt stops the engine and Watch; the backend stays usable. A separate case checks what Watch returns.
func (a *agent) halt() {
	a.Helper()
	a.verify()
	_ = a.stopTask(a.watching)
	a.must(a.stopTask(a.running), "run the engine")
}

func (a *agent) close() {
	if closer, ok := a.backend.(io.Closer); ok && !a.closed {
		a.closed = true
		_ = a.ns.Do(closer.Close)
	}
}

// deliver passes a topology to the backend unless it is unchanged: like a tracker, it does not retry. A backend may
// refuse peers that have not advertised yet, so only the error for the last topology counts.
func (a *agent) deliver(t overlay.Topology) {
	if a.topology != nil && a.topology.Equal(t) {
		return
	}
	a.topology = &t
	a.do(func() { a.refusal = a.backend.SetTopology(t) })
}

// plan observes the node and returns the writes that are due.
func (a *agent) plan() (plan reconcile.Plan) {
	var err error
	a.do(func() { plan, err = a.engine.Plan(a.Context()) })
	a.must(err, "plan")
	return plan
}

// unsettled returns nil if the backend has accepted its topology and the engine has no work left. It does not observe,
// because a store may learn from an observation that it would not get in production.
func (a *agent) unsettled() error {
	if a.refusal != nil {
		return fmt.Errorf("SetTopology: %w", a.refusal)
	}

	ctx, cancel := context.WithTimeout(a.Context(), grace)
	defer cancel()
	if err := a.engine.Wait(ctx); err != nil {
		return err
	}

	status := a.engine.Status()
	if !status.BusySince.IsZero() { // a round may be reading the host
		return errors.New("the round of the engine has not ended")
	}
	return firstFailure(status)
}

// firstFailure returns the first failed store call that has not succeeded since.
func firstFailure(s reconcile.Status) error {
	for _, target := range s.Targets {
		if len(target.Failing) > 0 {
			return target.Failing[0]
		}
	}
	return nil
}

// pendingWrites observes the node, and returns an error with the writes that are due, or nil if there are none.
func (a *agent) pendingWrites() error {
	if plan := a.plan(); !plan.Empty() {
		return fmt.Errorf("these writes are still needed, but an agent would find them only at its next resync:\n%v", plan)
	}
	return nil
}

// verify checks that a settled engine has reached the desired state, and that the agent would still run.
func (a *agent) verify() {
	a.Helper()
	a.eventually("reach the desired state", a.pendingWrites)
	if a.watching.ended() {
		a.must(a.watching.err, "Watch has failed, which stops an agent")
	}
}

// steadyState returns the state of a node after any work that Watch has caused.
func (n *node) steadyState() cnitest.State {
	n.Helper()
	n.agent.verify()
	return n.state()
}

// advertise records the values that the backend publishes, and returns an error until they are stable.
func (n *node) advertise() error {
	d := n.agent.description
	if d.Advertise == nil {
		return nil
	}

	for _, status := range n.agent.engine.Status().Targets {
		essential := slices.ContainsFunc(d.Essential, func(t reconcile.Target) bool { return t.Name() == status.Name })
		if essential && !status.Converged {
			return fmt.Errorf("the essential target %q has not converged", status.Name)
		}
	}

	var tunnel overlay.Parameters
	var data map[string]string
	n.agent.do(func() { tunnel, data = d.Advertise() })
	if tunnel == n.tunnel && maps.Equal(data, n.data) {
		return nil
	}

	n.tunnel, n.data = tunnel, maps.Clone(data)
	return errors.New("the values of Description.Advertise keep changing")
}

// cleanup calls Cleanup of the backend.
func (a *agent) cleanup(step string) {
	a.Helper()
	a.must(a.ns.Do(func() error { return a.backend.Cleanup(a.Context()) }), step)
}
