package remote_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/wait"
)

func TestAnOverdueAddNamesItsStepAndKeepsItsLock(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	release := make(chan struct{})
	defer close(release)

	start(t, c, server.Server{Plugin: handlerFunc(func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
		if inv.Command == add {
			defer wait.BeginStep(ctx, "the doorman")()
			<-release
		}
		return nil, nil
	})})
	require.NoError(t, call(t, c.Handler(), status, ""))

	c.Timeout = 5 * time.Second // the answer has a twentieth of it to arrive
	requireCode(t, call(t, c.Handler(), add, "a"), cni.CodeTryAgain, "the doorman")
	require.Error(t, call(t, hasty(c).Handler(), check, "a", `"agent":{"vital":true}`))
}
