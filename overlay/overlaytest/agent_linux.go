package overlaytest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// An agent is one process of a node. Unlike [overlay.Agent] it calls its backend in the namespace of the node, and
// passes only whole topologies, so that a fault of ChangePeers fails only the case for ChangePeers.
type agent struct {
	*namespace
	backend     overlay.Backend
	description overlay.Description
	described   bool
	engine      *reconcile.Engine

	running, watching *task
	writes            atomic.Int64
	topology          *overlay.Topology // the last one
	refusal           error             // of the last topology
	closed            bool
}

// newAgent returns an agent whose engine does not run yet.
func newAgent(n *node, fresh func(Host) overlay.Backend) *agent {
	a := &agent{namespace: n.namespace}
	var targets []reconcile.Target
	a.do(func() {
		a.backend = fresh(n.host)
		a.description, a.described = overlay.Describe(a.backend)
		targets = a.backend.Targets()
	})
	a.Cleanup(a.close)
	engine, err := reconcile.New(reconcile.Options{
		Targets: targets, Resync: time.Second, Coalesce: -1, MaxDeleteShare: 1,
		BackoffMin: 5 * time.Millisecond, BackoffMax: 100 * time.Millisecond,
		OnRound: func(r reconcile.Round) { a.writes.Add(int64(r.Applied + r.Deleted)) },
	})
	a.must(err, "create an engine for the targets")
	a.engine = engine
	return a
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

// pause calls fn while the engine does not run.
func (a *agent) pause(fn func()) {
	a.Helper()
	a.must(a.end(a.running), "run the engine")
	fn()
	a.runEngine()
}

// halt ends the engine and Watch; the backend stays usable. The error of Watch has a case of its own.
func (a *agent) halt() {
	a.Helper()
	_ = a.end(a.watching)
	a.must(a.end(a.running), "run the engine")
}

func (a *agent) close() {
	if closer, ok := a.backend.(io.Closer); ok && !a.closed {
		a.closed = true
		_ = a.ns.Do(closer.Close)
	}
}

// deliver passes a topology to the backend unless it already has it. A backend may refuse peers that have not
// advertised yet, so an error only counts if it stays.
func (a *agent) deliver(t overlay.Topology) {
	if a.topology != nil && a.topology.Equal(t) && a.refusal == nil {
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

// unsettled returns nil if the backend has accepted its topology and the node equals the desired state.
func (a *agent) unsettled() error {
	if a.refusal != nil {
		return fmt.Errorf("SetTopology: %w", a.refusal)
	}
	ctx, cancel := context.WithTimeout(a.Context(), grace)
	defer cancel()
	if err := a.engine.Wait(ctx); err != nil {
		return err
	}
	if plan := a.plan(); !plan.Empty() {
		a.engine.Trigger() // instead of waiting for the resync
		return fmt.Errorf("writes are still due:\n%v", plan)
	}
	return nil
}

// advertise takes the values that the backend publishes, and returns an error until they are final.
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
