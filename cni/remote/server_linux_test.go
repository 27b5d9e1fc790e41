package remote_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/server"
)

func TestPanicFailsOneRequest(t *testing.T) {
	c := newClient(t)
	require.NoError(t, call(t, c.Handler(), del, "bad-queued"))
	start(t, c, server.Server{Plugin: &recorder{then: func(_ context.Context, inv cni.Invocation) error {
		if inv.ContainerID != "good" {
			panic("boom")
		}
		return nil
	}}})
	for range 2 { // the turn of the attachment has ended
		requireCode(t, call(t, c.Handler(), add, "bad"), 999, "panic in the node agent: boom")
		require.NoError(t, call(t, c.Handler(), add, "good"))
	}
	require.Len(t, queued(c), 1)
}

func TestHangingHandlerDelaysOnlyItsAttachment(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	r, release := hanging(t, add, "slow")
	start(t, c, server.Server{Plugin: r})
	ctx, kill := context.WithCancel(t.Context())
	added := background(func() error { _, err := c.Handler().Handle(ctx, invocation(add, "slow")); return err })
	r.await(t, "ADD slow")
	kill()
	requireCode(t, <-added, 11, "did not answer ADD")

	collected := background(func() error { return call(t, c.Handler(), gc, "") })
	require.NoError(t, call(t, hasty(c).Handler(), del, "slow"))
	require.NoError(t, call(t, c.Handler(), add, "b"))
	require.NoError(t, call(t, c.Handler(), status, ""))
	require.Equal(t, []string{"ADD slow", "ADD b", "STATUS "}, r.calls(), "DEL and GC wait for the ADD")
	release()
	require.NoError(t, <-collected)
	r.await(t, "DEL slow")
}

func TestGCRunsAloneInItsNetwork(t *testing.T) {
	c := newClient(t)
	r, release := hanging(t, gc, "")
	start(t, c, server.Server{Plugin: r})
	collected := background(func() error { return call(t, c.Handler(), gc, "") })
	r.await(t, "GC ")
	requireCode(t, call(t, hasty(c).Handler(), add, "a"), 11, "the node agent")
	require.NoError(t, call(t, c.Handler(), add, "b", `"name":"other"`))
	release()
	require.NoError(t, <-collected)
	require.Equal(t, []string{"GC ", "ADD b"}, r.calls())
}

func TestEndOfPluginCancelsHandler(t *testing.T) {
	c, cause := newClient(t), make(chan error, 1)
	ctx, kill := context.WithCancel(t.Context())
	start(t, c, server.Server{Plugin: &recorder{then: func(ctx context.Context, _ cni.Invocation) error {
		kill()
		<-ctx.Done()
		cause <- ctx.Err()
		return ctx.Err()
	}}})
	_, err := c.Handler().Handle(ctx, invocation(add, "a"))
	requireCode(t, err, 11, "canceled")
	require.Equal(t, context.Canceled, <-cause)
}

// The ADD of a killed plugin would leak if it ran after the DEL of the runtime.
func TestOvertakenRequestIsDropped(t *testing.T) {
	c, r := newClient(t), &recorder{}
	ctx, kill := context.WithCancel(t.Context())
	stalled, resume := context.WithCancel(t.Context())
	stop := start(t, c, server.Server{Plugin: r, Ready: func(context.Context) error {
		kill()
		<-stalled.Done()
		return nil
	}})
	_, err := c.Handler().Handle(ctx, invocation(add, "a"))
	requireCode(t, err, 11, "did not answer")
	require.NoError(t, call(t, c.Handler(), del, "a"))
	resume()
	stop()
	require.Equal(t, []string{"DEL a"}, r.calls())
}

func TestSuccessorWaitsForRunningRequests(t *testing.T) {
	for _, grace := range []time.Duration{patience, brief} {
		c := newClient(t)
		r, release := hanging(t, add, "a")
		ctx, stop := context.WithCancel(t.Context())
		old := background(func() error { return server.Server{Socket: c.Socket, Plugin: r, Grace: grace}.Run(ctx) })
		added := background(func() error { return call(t, c.Handler(), add, "a") })
		r.await(t, "ADD a")
		stop()
		if grace == brief {
			require.ErrorContains(t, <-old, "still running")
			requireCode(t, <-added, 11, "did not answer")
		}

		ctx, stop = context.WithTimeout(t.Context(), brief)
		require.NoError(t, server.Server{
			Socket: c.Socket, Plugin: r, Start: func(context.Context) error { return errors.New("too early") },
		}.Run(ctx))
		stop()
		release()
		if grace == patience {
			require.NoError(t, errors.Join(<-added, <-old))
		}
		start(t, c, server.Server{Plugin: r})
		require.NoError(t, call(t, c.Handler(), add, "b"))
	}
}

func TestRunFails(t *testing.T) {
	t.Parallel()
	c, r := newClient(t), &recorder{}
	ended := background(func() error { return server.Serve(t.Context(), c.Socket, r) })
	awaitAgent(t, c.Socket)
	require.NoError(t, os.Remove(c.Socket))
	require.ErrorContains(t, <-ended, "the socket was removed")

	file := filepath.Join(filepath.Dir(c.Socket), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for text, s := range map[string]server.Server{
		"is not absolute":         {Socket: "a.sock", Plugin: r},
		"is not a socket":         {Socket: file, Plugin: r},
		"does not have a service": {Socket: c.Socket},
		"Notices.Dir is empty":    {Socket: c.Socket, Notices: &server.Notices{}},
		"Grace=-1ns":              {Socket: c.Socket, Plugin: r, Grace: -1},
		"no state": {
			Socket: c.Socket, Plugin: r, Start: func(context.Context) error { return errors.New("no state") },
		},
	} {
		require.ErrorContains(t, s.Run(t.Context()), text)
	}
	require.FileExists(t, file)
}
