package flannel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// pause batches the events caused by flanneld, which writes each node's entries one by one.
const pause = 100 * time.Millisecond

// A Migration keeps the node of a running agent at its step. Its methods are safe for concurrent use.
type Migration struct {
	config Config
	faults *status.Faults
	stale  chan struct{}

	migrating atomic.Bool // parts of flannel are still on the node
	admitted  atomic.Bool // the local node matches flannel's settings
}

// NewMigration returns a migration that reports to faults.
func NewMigration(c Config, faults *status.Faults) *Migration {
	return &Migration{config: c, faults: faults, stale: make(chan struct{}, 1)}
}

// Start refuses a step that would cut off running pods, and a first start beside flannel without a step. It does not
// change the node.
func (m *Migration) Start(ctx context.Context) error {
	state, err := m.observe(ctx, overlay.Topology{})
	if err != nil {
		return err
	}

	m.migrating.Store(state.Found())
	return nil
}

// observe reads flannel's state. The error includes whatever blocks the step.
func (m *Migration) observe(ctx context.Context, t overlay.Topology) (State, error) {
	state, err := m.config.Observe(ctx, t)
	return state, errors.Join(err, m.config.Obstacles(state))
}

// Gate returns the backend for the tracker. It calls fail if the step would lose a setting of flannel.
func (m *Migration) Gate(ctx context.Context, backend *filter.Backend, fail func(error)) overlay.Backend {
	return &gate{Backend: backend, admit: func(t overlay.Topology) error {
		if m.admitted.Load() || t.Self == nil {
			return nil
		}

		_, err := m.observe(ctx, t)
		stored := slices.ContainsFunc(t.Problems, func(p overlay.Problem) bool { return p.Kind == overlay.Stale })
		if err != nil && !stored { // otherwise the source may still deliver a corrected node
			fail(err)
		}

		m.admitted.Store(err == nil)
		return err
	}}
}

// A gate withholds the topology from the backend until flannel's settings have been checked against the local node.
// The backend does not change the network before it has a topology.
type gate struct {
	*filter.Backend
	admit func(overlay.Topology) error
}

// SetTopology implements [overlay.Backend].
func (g *gate) SetTopology(t overlay.Topology) error {
	if err := g.admit(t); err != nil {
		return err
	}
	return g.Backend.SetTopology(t)
}

// AcceptsChanges implements [overlay.IncrementalBackend].
func (g *gate) AcceptsChanges(b overlay.Backend) bool {
	return b == overlay.Backend(g) && g.Backend.AcceptsChanges(g.Backend)
}

// Trigger makes [Migration.Run] apply the step again. Call it after each round of the engine.
func (m *Migration) Trigger() { wait.Notify(m.stale) }

// Run applies the step after each trigger and each change by flanneld, until ctx ends. The functions return the
// current arguments of [Config.Apply].
func (m *Migration) Run(ctx context.Context, topology func() overlay.Topology, carries func() bool) error {
	return wait.Together(ctx,
		func(ctx context.Context) error { return watch(ctx, m.Trigger) },
		func(ctx context.Context) error { return m.keepStep(ctx, topology, carries) },
	)
}

func (m *Migration) keepStep(ctx context.Context, topology func() overlay.Topology, carries func() bool) error {
	var retry <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.stale:
		case <-retry:
		}
		if !m.admitted.Load() { // a round follows the first topology
			continue
		}

		state, err := m.config.Apply(ctx, topology(), carries())
		retry = nil
		if err != nil {
			err = fmt.Errorf("-flannel=%s: %w", m.config.Step, err)
			retry = time.After(time.Second)
		}

		if m.migrating.Swap(state.Found()) != state.Found() {
			m.faults.Changed()
		}
		m.faults.Warn("flannel", text.Findings(codes.FlannelBlocked, "", err))

		wait.Sleep(ctx, pause)
	}
}

// Explain rewrites the backend's warnings about flannel's routes, whose own fix is to delete them. With a step they are
// expected as long as flannel is on the node. Without one, a single finding names the migration.
func (m *Migration) Explain(ctx context.Context, found reconcile.Findings, topology func() overlay.Topology,
) reconcile.Findings {
	isDuplicate := func(f reconcile.Finding) bool { return hostnet.DuplicateRoute(f).IsValid() }
	if m.config.Step != "" {
		return slices.DeleteFunc(found, func(f reconcile.Finding) bool { return m.migrating.Load() && isDuplicate(f) })
	}
	if !slices.ContainsFunc(found, isDuplicate) {
		return found
	}

	state, _ := m.config.Observe(ctx, topology()) // the warnings stay if their routes cannot be read
	if !slices.ContainsFunc(found, state.Explains) {
		return found
	}
	return append(slices.DeleteFunc(found, state.Explains), m.config.Unplanned(state))
}
