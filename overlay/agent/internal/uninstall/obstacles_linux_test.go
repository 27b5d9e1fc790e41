package uninstall

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestTheWaitForLatePodsEndsWithItsContext(t *testing.T) {
	testenv.NetAdmin(t)
	n := rig.NewNamespace(t)
	synctest.Test(t, func(t *testing.T) {
		const after = LateADD/2 + pollInterval/2
		ctx, cancel := context.WithTimeout(t.Context(), after)
		defer cancel()
		began := time.Now()
		err := n.Do(func() error { return removal{}.awaitPods(ctx) })
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, after, time.Since(began))
	})
}
