package agent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// flannelPause batches the events caused by flanneld, which writes each node's entries one by one.
const flannelPause = 100 * time.Millisecond

func (o *options) flannelFlag(f *flag.FlagSet) {
	f.Var(&o.flannel, "flannel", "`step` of a live migration: beside uses flannel's routes, bypass uses ours, remove "+
		"deletes flannel from the node; see "+flannel.Page)
}

func (o *options) flannelConfig() flannel.Config {
	desc := o.Backend.Describe()
	return flannel.Config{
		Step: o.flannel, Files: o.files, DeviceKind: desc.DeviceKind, Port: desc.Packets.Port,
		VNI: desc.Packets.VNI, AcceptForward: !o.Filter.SkipAcceptForward,
		MTU: o.MTU, Offloads: desc.ChecksumOffload, KeepSource: o.Filter.KeepSource,
		Masquerade: flannel.Choice{On: !o.Filter.SkipMasquerade, Given: o.given("masquerade")},
	}
}

// A flannelGate withholds the topology from the backend until flannel's settings have been checked against the local
// node. The backend does not change the network before it has a topology.
type flannelGate struct {
	*filter.Backend
	admit func(overlay.Topology) error
}

// SetTopology implements [overlay.Backend].
func (g *flannelGate) SetTopology(t overlay.Topology) error {
	if err := g.admit(t); err != nil {
		return err
	}
	return g.Backend.SetTopology(t)
}

// AcceptsChanges implements [overlay.IncrementalBackend].
func (g *flannelGate) AcceptsChanges(b overlay.Backend) bool {
	return b == overlay.Backend(g) && g.Backend.AcceptsChanges(g.Backend)
}

// gatedBackend returns the backend for the tracker. It stops the agent if the step would lose a flannel setting.
func (a *agent) gatedBackend(ctx context.Context) overlay.Backend {
	if a.opts.flannel == "" || a.dry {
		return a.backend
	}

	return &flannelGate{Backend: a.backend, admit: func(t overlay.Topology) error {
		if a.admitted.Load() || t.Self == nil {
			return nil
		}

		_, err := a.observeFlannel(ctx, t)
		stored := slices.ContainsFunc(t.Problems, func(p overlay.Problem) bool { return p.Kind == overlay.Stale })
		if err != nil && !stored { // otherwise the source may still deliver a corrected node
			a.fail(err)
		}

		a.admitted.Store(err == nil)
		return err
	}}
}

// observeFlannel reads flannel's state. The error includes whatever blocks the -flannel step.
func (a *agent) observeFlannel(ctx context.Context, t overlay.Topology) (flannel.State, error) {
	c := a.opts.flannelConfig()
	state, err := c.Observe(ctx, t)
	return state, errors.Join(err, c.Obstacles(state))
}

// startFlannel refuses a step that would cut off running pods. The check command prints these reasons itself.
func (a *agent) startFlannel(ctx context.Context, n *Node) (Hooks, error) {
	if a.opts.flannel == "" || a.dry {
		return Hooks{}, nil
	}

	state, err := a.observeFlannel(ctx, overlay.Topology{})
	if err != nil {
		return Hooks{}, err
	}
	a.migrating.Store(state.Found())

	stale := make(chan struct{}, 1)
	watch := func(ctx context.Context) error { return flannel.Watch(ctx, func() { wait.Notify(stale) }) }
	keep := func(ctx context.Context) error { return a.keepStep(ctx, n, a.opts.flannelConfig(), stale) }
	return Hooks{
		Run:     func(ctx context.Context) error { return wait.Together(ctx, watch, keep) },
		OnRound: func(reconcile.Round) { wait.Notify(stale) },
	}, nil
}

// keepStep applies the step after each round and each change by flanneld.
func (a *agent) keepStep(ctx context.Context, n *Node, c flannel.Config, stale chan struct{}) error {
	needed := slices.Concat(a.backend.Targets(), a.files.Needed())
	var retry <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-stale:
		case <-retry:
		}
		if !a.admitted.Load() { // a round follows the first topology
			continue
		}

		state, err := c.Apply(ctx, n.Topology(), a.converged(needed...))
		retry = nil
		if err != nil {
			err = fmt.Errorf("-flannel=%s: %w", c.Step, err)
			retry = time.After(time.Second)
		}

		if a.migrating.Swap(state.Found()) != state.Found() {
			n.Refresh()
		}
		a.warn("flannel", text.Findings(codes.FlannelBlocked, "", err))

		wait.Sleep(ctx, flannelPause)
	}
}

// withoutFlannel drops the warnings about flannel's routes, which are expected during a migration.
func (a *agent) withoutFlannel(found reconcile.Findings) reconcile.Findings {
	return slices.DeleteFunc(found, func(f reconcile.Finding) bool {
		return a.migrating.Load() && hostnet.DuplicateRoute(f).IsValid()
	})
}
