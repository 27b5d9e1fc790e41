package overlay_test

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// broken is a Source that fails.
type broken struct{ err error }

func (b broken) Run(context.Context, overlay.Sink) error { return b.err }

func newHosts() hosts {
	store := reconciletest.NewFake[string, string](nil)
	return hosts{reconcile.NewTable("routes", store, reconcile.TableOptions[string, string]{})}
}

func TestRunEndsWithItsParts(t *testing.T) {
	cause := errors.New("no nodes to be had")
	err := overlay.Run(t.Context(), broken{cause}, newHosts(), overlay.RunOptions{})
	require.ErrorIs(t, err, cause)
	require.ErrorContains(t, err, "source: ")

	backend := newHosts()
	err = overlay.Run(t.Context(), inventory{}, backend,
		overlay.RunOptions{Engine: reconcile.Options{Targets: backend.Targets()}})
	require.ErrorContains(t, err, "routes", "a target given twice")

	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)
	require.NoError(t, overlay.Run(ctx, inventory{}, newHosts(), overlay.RunOptions{}))
}

func TestNilPartsAreRefused(t *testing.T) {
	_, err := overlay.NewAgent(inventory{}, nil, overlay.RunOptions{})
	require.ErrorContains(t, err, "backend: is nil")
	require.ErrorContains(t, overlay.Run(t.Context(), inventory{}, nil, overlay.RunOptions{}), "backend: is nil")
	require.ErrorContains(t, overlay.Run(t.Context(), nil, newHosts(), overlay.RunOptions{}), "source: is nil")

	a, err := overlay.NewAgent(nil, newHosts(), overlay.RunOptions{})
	require.NoError(t, err)
	require.ErrorContains(t, a.Load(t.Context()), "the agent has no source")
}

func TestTheCallerFeedsAnAgentWithoutASource(t *testing.T) {
	for name, feed := range map[string]func(*overlay.Agent, overlay.Backend) error{
		"tracker": func(a *overlay.Agent, _ overlay.Backend) error {
			a.Tracker.Replace(good())
			return nil
		},
		"backend": func(_ *overlay.Agent, b overlay.Backend) error {
			return b.SetTopology(overlay.Plan(good(), onA, overlay.Policy{}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				routes := reconciletest.NewFake[string, string](nil)
				backend := hosts{reconcile.NewTable("routes", routes, reconcile.TableOptions[string, string]{})}
				a, err := overlay.NewAgent(nil, backend, overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: onA}})
				require.NoError(t, err)
				ended := make(chan error)
				go func() { ended <- a.Run(t.Context()) }()
				t.Cleanup(func() { require.NoError(t, <-ended) })
				synctest.Wait()

				require.NoError(t, feed(a, backend))
				require.NoError(t, a.Engine.Wait(t.Context()))
				require.Len(t, routes.Vals(), 4)
			})
		})
	}
}

// A controller may reconcile before its manager has started the agent.
func TestNodesFromBeforeRunAreStored(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		a, err := overlay.NewAgent(nil, newHosts(),
			overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: onA}, Cache: c.CacheOptions})
		require.NoError(t, err)
		a.Tracker.Replace(good()[:2])

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.NoError(t, a.Run(ctx))
		require.Empty(t, a.Problems())
		require.Equal(t, "b", names(c.run()))
	})
}

// runHosts runs an agent until the end of a test in a synctest bubble, and returns when it is idle.
func runHosts(t *testing.T, source overlay.Source) (*overlay.Tracker, *reconciletest.Fake[string, string]) {
	routes := reconciletest.NewFake[string, string](nil)
	backend := hosts{reconcile.NewTable("routes", routes, reconcile.TableOptions[string, string]{})}
	a, err := overlay.NewAgent(source, backend, overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: onA}})
	require.NoError(t, err)
	ended := make(chan error)
	go func() { ended <- a.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	time.Sleep(time.Second)
	return a.Tracker, routes
}

func TestOnlyAFlushStartsTheRoundAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker, routes := runHosts(t, inventory(good()))
		all := routes.Vals()
		tracker.Delete("b")
		synctest.Wait()
		require.Equal(t, all, routes.Vals(), "the source may be about to replace the node")
		tracker.Flush()
		synctest.Wait()
		require.Less(t, len(routes.Vals()), len(all))
	})
	require.NotPanics(t, overlay.NewTracker(nil, overlay.TrackerOptions{}).Flush)
}

func TestTheFileSourceFlushes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "nodes.json")
		require.NoError(t, file.Write(path, good()))
		source := file.New(path, file.Options{Unwatched: true})
		_, routes := runHosts(t, source)
		require.NotEmpty(t, routes.Vals())
		require.NoError(t, file.Write(path, good()[:1]))
		source.Look()
		time.Sleep(6 * time.Millisecond) // the source itself gathers the events of the file for 5 ms
		require.Empty(t, routes.Vals())
	})
}
