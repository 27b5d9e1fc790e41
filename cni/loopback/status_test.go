package loopback_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/loopback"
)

func TestStatusNeedsNothing(t *testing.T) {
	_, err := cnitest.Invoke(t, loopback.Plugin().Handler(), cni.Invocation{Command: cni.CommandStatus})
	require.NoError(t, err)
}
