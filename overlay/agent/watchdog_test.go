package agent

import (
	"context"
	"log/slog"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// agentWith returns an agent that has only started the feature doorman.
func agentWith(t *testing.T, serve Services, hooks Hooks) *agent {
	a := &agent{opts: &options{}, log: slog.New(slog.DiscardHandler)}
	a.opts.Serve = serve
	a.calls.Log, a.calls.Changed = a.log, a.refreshSoon

	start := func(*Node) (Hooks, error) { return hooks, nil }
	require.NoError(t, a.startFeatures(t.Context(), []Feature{{Name: "doorman", Start: start}}))
	return a
}

func TestEachHookIsWatched(t *testing.T) {
	for _, field := range reflect.VisibleFields(reflect.TypeFor[Hooks]()) {
		if field.Type.Kind() != reflect.Func || field.Name == "Plan" { // a running agent does not call Plan
			continue
		}

		var a *agent
		var running []status.Hook
		hook := reflect.MakeFunc(field.Type, func([]reflect.Value) (results []reflect.Value) {
			running = a.calls.Running()
			for i := range field.Type.NumOut() {
				results = append(results, reflect.Zero(field.Type.Out(i)))
			}
			return results
		})

		var hooks Hooks
		reflect.ValueOf(&hooks).Elem().FieldByIndex(field.Index).Set(hook)
		a = agentWith(t, Services{}, hooks)

		var args []reflect.Value
		for i := range field.Type.NumIn() {
			arg := reflect.Zero(field.Type.In(i))
			if field.Type.In(i) == reflect.TypeFor[context.Context]() {
				arg = reflect.ValueOf(t.Context())
			}
			args = append(args, arg)
		}
		reflect.ValueOf(a.hooks[0].Hooks).FieldByIndex(field.Index).Call(args)

		require.Len(t, running, 1, field.Name)
		require.Equal(t, "doorman "+field.Name, running[0].Feature+" "+running[0].Name)
		require.Empty(t, a.calls.Running(), field.Name)
	}
}

func TestOnlyAHookThatStopsAllPodsMakesTheNodeUnready(t *testing.T) {
	for name, k := range map[string]struct {
		serve               Services
		removing, restoring bool
		notReady, blocker   bool
	}{
		"ADD":                   {serve: Services{Notices: true}, notReady: true},
		"ADD at the gate":       {serve: Services{Gate: true, IPAM: true}, blocker: true},
		"DEL":                   {serve: Services{Notices: true}, removing: true},
		"replay":                {serve: Services{Notices: true}, restoring: true, notReady: true},
		"replay of a lost pod":  {serve: Services{Notices: true}, removing: true, restoring: true, notReady: true},
		"replay before IPAM":    {serve: Services{IPAM: true}, restoring: true, notReady: true},
		"replay at the gate":    {serve: Services{Gate: true}, restoring: true, blocker: true},
		"replay without -serve": {restoring: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			release := make(chan struct{})
			hang := func(context.Context, server.Attachment) error { <-release; return nil }
			a := agentWith(t, k.serve, Hooks{PodAdded: hang, PodRemoved: hang})
			a.restoring.Store(k.restoring)

			call := a.podAdded
			if k.removing {
				call = a.podRemoved
			}
			go func() { _ = call(t.Context(), server.Attachment{}) }()
			synctest.Wait()
			require.Equal(t, k.restoring && k.serve != Services{}, a.checkRestored() != nil, name)

			time.Sleep(time.Minute)
			synctest.Wait()
			require.Equal(t, codes.HookStuck, a.stuckHooks()[0].Code, name)
			require.Equal(t, k.notReady, len(a.stuckForAllPods()) > 0, name)
			require.Equal(t, k.blocker, len(status.Select(a.stuckHooks(), reconcile.Blocker)) > 0, name)

			close(release)
			synctest.Wait()
			require.Empty(t, append(a.stuckHooks(), a.stuckForAllPods()...), name)
		})
	}
}

func TestAHookThatUsesUpItsTimeIsNamed(t *testing.T) {
	wait := func(ctx context.Context, _ server.Attachment) error { <-ctx.Done(); return ctx.Err() }
	a := agentWith(t, Services{Notices: true}, Hooks{PodAdded: wait})
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()

	err := a.podAdded(ctx, server.Attachment{})
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "doorman")
}
